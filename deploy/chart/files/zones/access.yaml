# Generated from deploy/kubernetes/components/zones/access.yaml by `make generate`. Do not edit.
# Lets the init container read the labels of the machine that its pod runs on.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: perdure-zones
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: perdure-zones
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: perdure-zones }
subjects:
  - { kind: ServiceAccount, name: perdure }
