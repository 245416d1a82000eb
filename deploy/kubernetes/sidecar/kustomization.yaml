# The Deployment of ../embedded, with the agent in a container of its own. Your program is its client.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../embedded
patches:
  - path: agent.yaml
# Give each release its own tag: a node keeps the image that it has for a tag.
images:
  - name: app
    # The image of your program.
    newName: app
    newTag: latest
  - name: leasehold
    # deploy/container/README.md says how to build it.
    newName: leasehold
    newTag: latest
