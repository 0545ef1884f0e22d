# Routes client calls to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
spec:
  selector: { app.kubernetes.io/name: perdure }
  ports:
    - { name: ingress, port: 8080, targetPort: ingress }
---
# The admin API, for operators and deployments. It requires an API key, and network-policy.yaml limits who can connect.
apiVersion: v1
kind: Service
metadata:
  name: perdure-admin
  labels: { app.kubernetes.io/name: perdure }
spec:
  selector: { app.kubernetes.io/name: perdure }
  ports:
    - { name: admin, port: 9070, targetPort: admin }
---
# Includes unready pods, so that nodes can always find each other, and operators can always read the status.
apiVersion: v1
kind: Service
metadata:
  name: perdure-nodes
  labels: { app.kubernetes.io/name: perdure }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: perdure }
  ports:
    - { name: admin, port: 9070, targetPort: admin }
    - { name: nodes, port: 5123, targetPort: nodes }
    - { name: metadata, port: 5124, targetPort: metadata }
