{{- with include "perdure.settings" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: perdure-settings
data:
  {{- . | nindent 2 }}
{{- end }}
{{- with include "perdure.text" .Values.secrets.cluster }}
---
apiVersion: v1
kind: Secret
metadata:
  name: perdure-cluster
data:
  secret: {{ b64enc . | quote }}
{{- end }}
{{- with .Values.secrets.credentials }}
---
apiVersion: v1
kind: Secret
metadata:
  name: perdure-credentials
{{- /* Kubernetes would retain a key that an upgrade removes from `stringData`. */}}
data:
  {{- range $name, $value := . }}
  {{ quote $name }}: {{ include "perdure.text" $value | b64enc | quote }}
  {{- end }}
{{- end }}
{{- if include "perdure.createsServiceAccount" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "perdure.serviceAccount" . | quote }}
  labels: { app.kubernetes.io/name: perdure }
  {{- with (.Values.serviceAccount | default dict).annotations }}
  annotations:
    {{- include "perdure.textMap" . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- with .Values.ingress }}
{{- $host := include "perdure.text" .host }}
{{- if $host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: perdure
  labels: { app.kubernetes.io/name: perdure }
  {{- with .annotations }}
  annotations:
    {{- include "perdure.textMap" . | nindent 4 }}
  {{- end }}
spec:
  {{- with include "perdure.text" .class }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with include "perdure.text" .tlsSecret }}
  tls: [{ hosts: [{{ quote $host }}], secretName: {{ quote . }} }]
  {{- end }}
  rules:
    - host: {{ quote $host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: { service: { name: perdure, port: { name: ingress } } }
{{- end }}
{{- end }}
