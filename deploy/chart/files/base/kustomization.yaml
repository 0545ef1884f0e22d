# Generated from deploy/kubernetes/base/kustomization.yaml by `make generate`. Do not edit.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - network-policy.yaml
  - update-policy.yaml
  - nodes.yaml
  - disruptions.yaml
