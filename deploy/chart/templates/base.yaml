{{- /* The manifests of deploy/kubernetes/base, with the values of the chart in place of their defaults. */}}
{{- include "perdure.refuseMistakenKeys" . }}
{{- range $path, $_ := .Files.Glob "files/base/*.yaml" }}
{{- if not (has (base $path) (list "kustomization.yaml" "update-policy.yaml")) }}
{{- range splitList "\n---\n" ($.Files.Get $path) }}
{{- $manifest := fromYaml . }}
{{- if eq $manifest.kind "StatefulSet" }}
{{- include "perdure.nodes" (dict "metadata" $manifest.metadata "spec" $manifest.spec "root" $) }}
{{- if $.Values.workers }}
---
{{- include "perdure.workers" (dict "pod" $manifest.spec.template.spec "root" $) }}
{{- end }}
{{- end }}
---
{{ toYaml $manifest }}
{{- end }}
{{- end }}
{{- end }}
