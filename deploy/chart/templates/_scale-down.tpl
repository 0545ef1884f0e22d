{{- /*
A hook that removes the surplus nodes before Helm changes the `installed` StatefulSet. Other upgrades have no hook,
so that they work while the cluster is down. Fewer than three nodes can't survive a failure, so the chart never
shrinks a cluster that far.
*/}}
{{- define "perdure.scaleDown" }}
{{- $before := int .installed.spec.replicas }}
{{- $after := int .replicas }}
{{- if and (lt $after $before) (ge $after 3) }}
{{- /* The installed pod's settings, because a new account or pull secret doesn't exist until after the hook. */}}
{{- $pod := .installed.spec.template.spec }}
apiVersion: batch/v1
kind: Job
metadata:
  name: perdure-scale-down
  labels: { app.kubernetes.io/name: perdure-scale-down }
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: { app.kubernetes.io/name: perdure-scale-down, perdure-admin: allowed }
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- pick $pod "securityContext" "serviceAccountName" "imagePullSecrets" "nodeSelector" "tolerations" | toYaml | nindent 6 }}
      containers:
        - name: remove
          {{- pick (first $pod.containers) "image" "securityContext" | toYaml | nindent 10 }}
          env:
            # Not the Service, which could pick a node that is about to stop.
            - { name: PERDURE_ADMIN_URL, value: "http://perdure-0.perdure-nodes:9070" }
            - name: PERDURE_AUTH_TOKEN
              valueFrom:
                secretKeyRef: { name: perdure-scale-down, key: token, optional: true }
          command:
            - sh
            - -ec
            - |
              # Some network plugins let a new pod connect only after a few seconds.
              for seconds in 2 5 10; do
                perdure nodes list && break
                sleep "$seconds"
              done
              for pod; do
                members=$(perdure nodes list --json)
                case "$members" in
                  *\""$pod"\"*) perdure nodes remove "$pod" --drain --yes ;;
                  *) echo "$pod is not a member of the cluster." ;;
                esac
              done
            - scale-down
          args:
            {{- range untilStep $after $before 1 | reverse }}
            - perdure-{{ . }}
            {{- end }}
          resources:
            requests: { cpu: 50m, memory: 128Mi }
            limits: { memory: 256Mi }
{{- end }}
{{- end }}
