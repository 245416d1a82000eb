# The agents of ../memory, each with a data directory on a volume of the default storage class.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../memory
patches:
  - path: data-directory.yaml
