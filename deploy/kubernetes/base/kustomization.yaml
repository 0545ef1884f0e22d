apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - network-policy.yaml
  - update-policy.yaml
  - nodes.yaml
  - disruptions.yaml
