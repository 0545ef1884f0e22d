{{- /* `helm template` can't look anything up. The admission policies then reject an unsafe scale-down. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "perdure" }}
{{- include "perdure.scaleDown" (dict "installed" . "replicas" $.Values.replicas) }}
{{- end }}
