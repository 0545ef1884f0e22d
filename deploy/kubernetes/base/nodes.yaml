apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
spec:
  serviceName: perdure-nodes
  replicas: 3
  # No node is ready without the others, so pods must start together. update-policy.yaml keeps updates safe.
  podManagementPolicy: Parallel
  # A node is ready once it has caught up. This delay lets its peers reconnect before the next node is updated.
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: perdure }
  template:
    metadata:
      labels: { app.kubernetes.io/name: perdure }
      # Without this, `kubectl exec` and `kubectl logs` print a notice if the pod has an init container or a sidecar.
      annotations: { kubectl.kubernetes.io/default-container: perdure }
    spec:
      # Allows PERDURE_SHUTDOWN_TIMEOUT for in-flight requests, plus 30 seconds to hand over partitions.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      enableServiceLinks: false
      # These pods meet the "restricted" profile of the Pod Security Standards.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Losing one machine must not take down two nodes.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: perdure }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: perdure }
      containers:
        - name: perdure
          image: perdure:0.14.0
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          ports:
            - { name: ingress, containerPort: 8080 }
            - { name: admin, containerPort: 9070 }
            - { name: monitoring, containerPort: 5122 }
            - { name: nodes, containerPort: 5123 }
            - { name: metadata, containerPort: 5124 }
          # Your settings and credentials, as environment variables: see example/.
          envFrom:
            # Only installations from before release 0.14.0 have this one, which keeps their admin port open.
            - configMapRef: { name: perdure-defaults, optional: true }
            - configMapRef: { name: perdure-settings, optional: true }
            - secretRef: { name: perdure-credentials, optional: true }
          env:
            - name: PERDURE_NODE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: PERDURE_CLUSTER_NAME
              value: perdure
            - name: PERDURE_CLUSTER__MEMBERS
              value: >-
                perdure-0=perdure-0.perdure-nodes:5123,
                perdure-1=perdure-1.perdure-nodes:5123,
                perdure-2=perdure-2.perdure-nodes:5123
            - name: PERDURE_CLUSTER__ADVERTISED_ADDRESS
              value: $(PERDURE_NODE_NAME).perdure-nodes:5123
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            # Services use this address to write to streams.
            - name: PERDURE_INGRESS__ADVERTISED_ADDRESS
              value: http://perdure.$(NAMESPACE):8080
            - name: PERDURE_CLUSTER__SECRET_FILE
              value: /run/secrets/perdure/secret
            # Kubernetes 1.35 and later set this label. On older versions, add the `zones` component.
            - name: PERDURE_CLUSTER__ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
          # update-policy.yaml recognises a removed node by the error that it exits with.
          terminationMessagePolicy: FallbackToLogsOnError
          # Traffic is still routed to a pod for a moment after it starts terminating.
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
          # A busy node can take several seconds to respond. With the default timeout of one second, heavy load could
          # remove all nodes from the Service at the same time, and calls would be refused.
          startupProbe:
            httpGet: { path: /health, port: monitoring }
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /health, port: monitoring }
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 6
          # After a restart, this waits until the node's metadata member, log and tables are ready. It also fails while
          # the node is cut off from the others. The liveness probe doesn't, because a restart wouldn't help.
          readinessProbe:
            httpGet: { path: /ready, port: monitoring }
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 2
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 2Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/perdure }
            - { name: cluster, mountPath: /run/secrets/perdure, readOnly: true }
      volumes:
        - name: cluster
          # Readable by the fsGroup. `perdure doctor` warns if the file is world-readable.
          secret: { secretName: perdure-cluster, defaultMode: 0440 }
  # A node's volume must not be deleted until the node has been drained.
  persistentVolumeClaimRetentionPolicy: { whenScaled: Retain, whenDeleted: Retain }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
