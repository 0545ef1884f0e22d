{{- /* These names are suffixed with the namespace, so that releases in different namespaces don't conflict. */}}
{{- $namespace := .Release.Namespace }}
{{- if .Values.updatePolicy }}
{{- range splitList "\n---\n" (.Files.Get "files/base/update-policy.yaml") }}
{{- $manifest := fromYaml . }}
{{- $name := print $manifest.metadata.name "-" $namespace }}
{{- $_ := set $manifest.metadata "name" $name }}
{{- if $manifest.spec.policyName }}
{{- $selector := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" $namespace)) }}
{{- $_ := mergeOverwrite $manifest.spec (dict "policyName" $name "matchResources" $selector) }}
{{- end }}
---
{{ toYaml $manifest }}
{{- end }}
{{- end }}
{{- if .Values.zonesFromNodes }}
{{- $text := .Files.Get "files/zones/access.yaml" | replace "perdure-zones" (print "perdure-zones-" $namespace) }}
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
