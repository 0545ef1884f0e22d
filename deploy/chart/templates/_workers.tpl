{{- /* The Deployment of the separate workers. `pod` is the nodes' pod, whose account and security settings they share. */}}
{{- define "perdure.workers" }}
{{- $workers := .root.Values.workers }}
{{- $node := first .pod.containers }}
{{- $image := $workers.image | default dict }}
{{- $repository := include "perdure.text" ($image.repository | default .root.Values.image.repository) }}
{{- $tag := include "perdure.text" $image.tag | default (include "perdure.text" .root.Values.image.tag) | default .root.Chart.AppVersion }}
{{- $grace := include "perdure.count" (list "workers.graceSeconds" $workers.graceSeconds) | default 30 }}
{{- $metadata := dict "labels" (dict "app.kubernetes.io/name" "perdure-workers") }}
{{- $pod := pick .pod "securityContext" "serviceAccountName" "imagePullSecrets" }}
{{- $container := dict }}
{{- include "perdure.customizePod" (dict "values" $workers "metadata" $metadata "pod" $pod "container" $container) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: perdure-workers
  labels: { app.kubernetes.io/name: perdure-workers }
spec:
  {{- with include "perdure.count" (list "workers.replicas" $workers.replicas) }}
  replicas: {{ . }}
  {{- end }}
  # An old pod stops only once its replacement has connected.
  strategy:
    rollingUpdate: { maxUnavailable: 0 }
  selector:
    matchLabels: { app.kubernetes.io/name: perdure-workers }
  template:
    metadata:
      {{- toYaml $metadata | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: {{ add $grace 30 }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- toYaml $pod | nindent 6 }}
      containers:
        - name: workers
          image: {{ printf "%s:%s" $repository $tag | quote }}
          securityContext: {{ toJson $node.securityContext }}
          args:
            - run
            - {{ required "workers.program is required, for example /app/shop.py" $workers.program | quote }}
            - --connect=http://perdure.{{ .root.Release.Namespace }}:8080
            - --ready-address=:5122
            - --grace={{ $grace }}
            {{- range $workers.args }}
            - {{ include "perdure.text" . | quote }}
            {{- end }}
          envFrom:
            - secretRef: { name: perdure-workers }
          {{- with $workers.env }}
          env:
            {{- include "perdure.env" . | trim | nindent 12 }}
          {{- end }}
          {{- with $container }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          ports:
            - { name: ready, containerPort: 5122 }
          # There is no liveness probe, because an outage of the nodes would restart the workers and interrupt their steps.
          readinessProbe:
            httpGet: { path: /ready, port: ready }
            timeoutSeconds: 5
            periodSeconds: 2
          resources: {{ $workers.resources | default .root.Values.resources | toJson }}
{{- end }}

{{- /* Renders `workers.env` as the items of a container's `env`. A list keeps its order, which $(NAME) depends on. */}}
{{- define "perdure.env" }}
{{- range $key, $entry := . }}
{{- if kindIs "map" $ }}
{{- /* Any other map is a value, which the variable holds as JSON. */}}
{{- if and (kindIs "map" $entry) (hasKey $entry "valueFrom") }}
{{- $entry = set (deepCopy $entry) "name" $key }}
{{- else }}
{{- $entry = dict "name" $key "value" $entry }}
{{- end }}
{{- else if not (and (kindIs "map" $entry) (hasKey $entry "name")) }}
{{- fail (printf "workers.env[%d] has no name: write it as { name: NAME, value: VALUE }" $key) }}
{{- end }}
- { name: {{ include "perdure.text" $entry.name | quote }}
{{- if or (not $entry.valueFrom) (include "perdure.text" $entry.value) -}}
, value: {{ include "perdure.text" $entry.value | quote }}
{{- end }}
{{- /* Misspelled fields are passed on too, so that Kubernetes reports them. */}}
{{- range $field, $value := omit $entry "name" "value" -}}
, {{ quote $field }}: {{ toJson $value }}
{{- end }} }
{{- end }}
{{- end }}
