# Generated from deploy/kubernetes/base/network-policy.yaml by `make generate`. Do not edit.
# This only takes effect if your network plugin supports network policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: perdure }
  policyTypes: [Ingress]
  ingress:
    # The ingress, from anywhere.
    - ports: [{ port: ingress }]
    # The admin API, from pods in this namespace that are labelled `perdure-admin: allowed`.
    - ports: [{ port: admin }]
      from:
        - podSelector:
            matchLabels: { perdure-admin: allowed }
    # Metrics, from any pod in the Kubernetes cluster.
    - ports: [{ port: monitoring }]
      from:
        - namespaceSelector: {}
    # Other nodes. Each engine process has its own port, and not all network plugins support ranges.
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: perdure }
