{{- /* These names are suffixed with the namespace, so that releases in different namespaces don't conflict. */}}
{{- $namespace := .Release.Namespace }}
{{- if .Values.updatePolicy }}
{{- $text := .Files.Get "manifests/update-policy.yaml" | replace "perdure-updates" (print "perdure-updates-" $namespace) }}
{{- range splitList "\n---\n" $text }}
{{- $manifest := fromYaml . }}
{{- with $manifest.spec.matchResources }}
{{- $_ := set . "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" $namespace)) }}
{{- end }}
---
{{ toYaml $manifest }}
{{- end }}
{{- end }}
{{- if .Values.zonesFromNodes }}
{{- $text := .Files.Get "zones/access.yaml" | replace "perdure-zones" (print "perdure-zones-" $namespace) }}
{{- range splitList "\n---\n" $text }}
{{- $manifest := fromYaml . }}
{{- range $manifest.subjects }}
{{- $_ := set . "name" (include "perdure.serviceAccount" $) }}
{{- $_ := set . "namespace" $namespace }}
{{- end }}
{{- /* The ServiceAccount is in values.yaml. */}}
{{- if ne $manifest.kind "ServiceAccount" }}
---
{{ toYaml $manifest }}
{{- end }}
{{- end }}
{{- end }}
