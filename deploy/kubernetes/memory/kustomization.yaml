# Three agents that keep everything in memory. ../README.md says how to create their secret.
# The pods meet the Pod Security Standard `restricted`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - stateful-set.yaml
  - disruption-budget.yaml
images:
  - name: leasehold
    # Your registry and tag. deploy/container/README.md says how to build the image.
    newName: leasehold
    # Give each release its own tag: a node keeps the image that it has for a tag.
    newTag: latest
