{{- /* The Deployment of the separate workers. `pod` is the nodes' pod, whose account and security settings they share. */}}
{{- define "perdure.workers" }}
{{- $workers := .root.Values.workers }}
{{- with omit $workers "program" "image" "replicas" "args" "graceSeconds" "env" "resources" }}
{{- fail (printf "workers.%s is not a value of this chart: see values.yaml" (keys . | sortAlpha | first)) }}
{{- end }}
{{- $node := first .pod.containers }}
{{- $image := $workers.image | default dict }}
{{- $repository := include "perdure.text" ($image.repository | default .root.Values.image.repository) }}
{{- $tag := include "perdure.text" $image.tag | default (include "perdure.text" .root.Values.image.tag) | default .root.Chart.AppVersion }}
{{- $grace := include "perdure.count" (list "workers.graceSeconds" $workers.graceSeconds) | default 30 }}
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
      labels: { app.kubernetes.io/name: perdure-workers }
    spec:
      terminationGracePeriodSeconds: {{ add $grace 30 }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- pick .pod "securityContext" "serviceAccountName" "imagePullSecrets" | toYaml | nindent 6 }}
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
            {{- range $name, $value := . }}
            - { name: {{ quote $name }}, value: {{ include "perdure.text" $value | quote }} }
            {{- end }}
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
