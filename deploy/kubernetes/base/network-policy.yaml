# Effective only with a network plugin that supports policies.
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
    # Calls, from everywhere.
    - ports: [{ port: ingress }]
    # The admin API, from pods of this namespace with the label `perdure-admin: allowed`.
    - ports: [{ port: admin }]
      from:
        - podSelector:
            matchLabels: { perdure-admin: allowed }
    # Metrics, from all pods of the Kubernetes cluster.
    - ports: [{ port: monitoring }]
      from:
        - namespaceSelector: {}
    # Other nodes. Each engine process has its own port, and not all network plugins support ranges.
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: perdure }
