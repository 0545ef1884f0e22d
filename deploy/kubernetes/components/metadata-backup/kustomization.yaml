# Backs up the metadata every five minutes, so that you can recover from losing the metadata quorum.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - backup.yaml
