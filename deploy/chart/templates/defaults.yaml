{{- /* Charts before 0.14.0 opened the admin port with this ConfigMap. An upgrade keeps it until someone deletes it. */}}
{{- with and .Release.IsUpgrade (lookup "v1" "ConfigMap" .Release.Namespace "perdure-defaults") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: perdure-defaults
  labels: { app.kubernetes.io/name: perdure }
data: {{ toJson .data }}
{{- end }}
