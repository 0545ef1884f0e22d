{{- /* The manifests of deploy/kubernetes/base, with the values of the chart in place of their defaults. */}}
{{- range $path, $_ := .Files.Glob "manifests/*.yaml" }}
{{- if not (has (base $path) (list "kustomization.yaml" "update-policy.yaml")) }}
{{- range splitList "\n---\n" ($.Files.Get $path) }}
{{- $manifest := fromYaml . }}
{{- if eq $manifest.kind "StatefulSet" }}
{{- include "perdure.nodes" (dict "spec" $manifest.spec "root" $) }}
{{- end }}
---
{{ toYaml $manifest }}
{{- end }}
{{- end }}
{{- end }}
