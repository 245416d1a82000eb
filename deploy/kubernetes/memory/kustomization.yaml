# Three agents that keep everything in memory. docs/kubernetes.md says how to create their secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - stateful-set.yaml
  - disruption-budget.yaml
images:
  - name: leasehold
    # Your registry and tag. docs/containers.md says how to build the image.
    newName: leasehold
    newTag: latest
