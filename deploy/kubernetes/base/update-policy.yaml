# Stops a rolling update from deleting a running pod while another pod is down, which would lose the quorum.
# The StatefulSet controller of most Kubernetes versions doesn't check that for `Parallel` pods, and it ignores the
# PodDisruptionBudget. It retries the deletion, so the update continues once all pods are available.
# These two resources are cluster-scoped, and need Kubernetes 1.30 or later. Don't delete them: an API server
# stops watching StatefulSets with the last binding, and doesn't resume until it restarts (kubernetes/kubernetes#130887).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: perdure-updates
  annotations: { helm.sh/resource-policy: keep }
spec:
  failurePolicy: Fail
  paramKind: { apiVersion: apps/v1, kind: StatefulSet }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE] }
  matchConditions:
    # Users can always delete a pod manually.
    - name: by-the-controller
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    # The controller must be able to replace a pod that has failed.
    - name: running
      expression: oldObject.status.phase == 'Running'
  variables:
    - name: isScaledDown
      expression: int(oldObject.metadata.name.split('-')[1]) >= params.spec.replicas
    - name: isReady
      expression: oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
    - name: availableOthers
      expression: "params.status.?availableReplicas.orValue(0) - (variables.isReady ? 1 : 0)"
  validations:
    - expression: variables.isScaledDown || variables.availableOthers >= params.spec.replicas - 1
      message: the update waits until all other perdure pods are available
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: perdure-updates
  annotations: { helm.sh/resource-policy: keep }
spec:
  policyName: perdure-updates
  validationActions: [Deny]
  # Refers to the StatefulSet with this name in the pod's namespace.
  paramRef: { name: perdure, parameterNotFoundAction: Allow }
  matchResources:
    objectSelector:
      matchLabels: { app.kubernetes.io/name: perdure }
