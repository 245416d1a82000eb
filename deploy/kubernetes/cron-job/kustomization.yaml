# A job under a lease of the cluster in ../embedded or ../sidecar, in the same namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cron-job.yaml
images:
  - name: report
    # An image with your job, and with the command `leasehold`.
    newName: report
    # Give each release its own tag: a node keeps the image that it has for a tag.
    newTag: latest
