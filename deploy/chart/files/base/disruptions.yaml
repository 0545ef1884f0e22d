# Generated from deploy/kubernetes/base/disruptions.yaml by `make generate`. Do not edit.
# At most one node may be down, so that the other two still form a quorum for the logs and the metadata.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: perdure
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: perdure }
