# Generated from deploy/kubernetes/base/update-policy.yaml by `make generate`. Do not edit.
# Stops the StatefulSet controller from deleting a pod that the cluster needs: a ready pod while another pod is down,
# or a surplus pod whose node hasn't been removed. The controller of most Kubernetes versions checks neither for
# `Parallel` pods, and it ignores the PodDisruptionBudget. It retries the deletion until this policy allows it.
# All resources in this file are cluster-scoped, and need Kubernetes 1.30 or later. Don't delete them: an API server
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
    # Readiness says nothing about data, because a node that is cut off is unready too. A removed node refuses to
    # start, and Kubernetes copies its error to the pod's status. Pods from before 0.8.0 record only the exit code.
    - name: isRemoved
      expression: >-
        oldObject.status.?containerStatuses.orValue([])
        .filter(c, c.name == 'perdure')
        .map(c, has(c.state.waiting) ? c.lastState : c.state)
        .exists(s, has(s.terminated) && s.terminated.exitCode == 4 &&
        (!has(s.terminated.message) || s.terminated.message.contains('which was removed from the cluster')))
  validations:
    # An unready pod may need the update to recover.
    - expression: variables.isScaledDown || !variables.isReady || variables.availableOthers >= params.spec.replicas - 1
      message: >-
        the update waits until all other perdure pods are available. If they need the update to recover, replace them
        with `kubectl delete pod`
    # Scaling to zero stops the whole cluster, which leaves no node without its peers.
    - expression: "!variables.isScaledDown || variables.isRemoved || params.spec.replicas == 0"
      messageExpression: >-
        oldObject.metadata.name + ' may still hold data. Restore the number of replicas, or run `kubectl exec perdure-0 --
        perdure nodes remove ' + oldObject.metadata.name + ' --drain --yes`. If it is no longer a member, delete the pod'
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
---
# Rejects a scale-down that would stop ready pods, so that `kubectl` and `helm` report the mistake immediately.
# The policy above protects the pods that this count misses.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: perdure-scaling
  annotations: { helm.sh/resource-policy: keep }
spec:
  failurePolicy: Fail
  # A request from `kubectl scale` doesn't include the number of ready pods.
  paramKind: { apiVersion: apps/v1, kind: StatefulSet }
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [perdure]
        operations: [UPDATE]
  variables:
    - name: before
      expression: oldObject.spec.?replicas.orValue(0)
    - name: after
      expression: object.spec.?replicas.orValue(0)
  validations:
    - expression: >-
        variables.after == 0 || variables.after >= variables.before ||
        variables.after >= params.status.?readyReplicas.orValue(0)
      messageExpression: >-
        'scaling down would stop pods that still hold data. First run `kubectl exec perdure-0 -- perdure nodes remove
        perdure-' + string(variables.after) + ' --drain --yes`' +
        (variables.before - variables.after > 1 ? ', and do the same for each higher-numbered pod' : '')
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: perdure-scaling
  annotations: { helm.sh/resource-policy: keep }
spec:
  policyName: perdure-scaling
  validationActions: [Deny]
  paramRef: { name: perdure, parameterNotFoundAction: Allow }
