# Generated from deploy/kubernetes/base/defaults.yaml by `make generate`. Do not edit.
# Settings that perdure-settings can override, unlike the variables in the pod's `env`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: perdure-defaults
  labels: { app.kubernetes.io/name: perdure }
data:
  # The network policy protects the admin port. Without one, set `closed`, and use API keys.
  PERDURE_ADMIN__ACCESS: open
