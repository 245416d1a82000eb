# Your own program, with an agent in each replica. docs/deployment.md says what the program must do, and how to create the secret.
# The pods meet the Pod Security Standard `restricted`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - deployment.yaml
  - disruption-budget.yaml
images:
  - name: app
    # The image of your program.
    newName: app
    # Give each release its own tag: a node keeps the image that it has for a tag.
    newTag: latest
