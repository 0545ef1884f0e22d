{{- /*
A hook that removes the surplus nodes before Helm changes the StatefulSet. Other upgrades have no hook, so that they
work while the cluster is down.
*/}}
{{- with (include "perdure.replicas" . | fromYaml).surplus }}
{{- /* Helm shows this message, but not the log of a failed Job. */}}
{{- $access := "" }}
{{- range list "perdure-defaults" "perdure-settings" }}
{{- $access = dig "data" "PERDURE_ADMIN__ACCESS" $access (lookup "v1" "ConfigMap" $.Release.Namespace .) }}
{{- end }}
{{- if not (or (eq $access "open") (lookup "v1" "Secret" $.Release.Namespace "perdure-scale-down")) }}
{{- $kubectl := print "kubectl --namespace " $.Release.Namespace }}
{{- fail (printf "removing nodes needs an API key. Create it, and repeat the upgrade:\n  key=$(%s exec perdure-0 -- perdure auth create scale-down --right own --right look) &&\n    %s create secret generic perdure-scale-down --from-literal=token=\"$key\"" $kubectl $kubectl) }}
{{- end }}
{{- /* The installed pod's settings, because a new account or pull secret doesn't exist until after the hook. */}}
{{- $pod := (lookup "apps/v1" "StatefulSet" $.Release.Namespace "perdure").spec.template.spec }}
{{- /*
The Job runs where the nodes do, but without their affinity, which forbids every machine that already has a node. It
doesn't take their labels and annotations either, which could put it behind a Service or inject a sidecar that never exits.
*/}}
{{- $shared := pick $pod "securityContext" "serviceAccountName" "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- /* The machines may have been tainted since the nodes started. */}}
{{- with $.Values.tolerations }}
{{- $_ := set $shared "tolerations" (concat ($pod.tolerations | default list) . | uniq) }}
{{- end }}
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
      {{- toYaml $shared | nindent 6 }}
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
            - python
            - -c
            - |
              {{- $.Files.Get "scale_down.py" | trim | nindent 14 }}
          # Runs `perdure nodes remove` for each of these pods.
          args: {{ toJson . }}
          resources:
            requests: { cpu: 50m, memory: 128Mi }
            limits: { memory: 256Mi }
{{- end }}
