{{- /* Changes the specification of the StatefulSet as the values say. It has no output. */}}
{{- define "perdure.nodes" }}
{{- $values := .root.Values }}
{{- $pod := .spec.template.spec }}
{{- $container := first $pod.containers }}
{{- $claim := first .spec.volumeClaimTemplates }}
{{- $_ := set .spec "replicas" (int $values.replicas) }}
{{- $tag := $values.image.tag | default .root.Chart.AppVersion | toString }}
{{- $_ := set $container "image" (printf "%s:%s" $values.image.repository $tag) }}
{{- $_ := set $container "resources" $values.resources }}
{{- $_ := set $claim.spec.resources.requests "storage" $values.storage.size }}
{{- with $values.storage.class }}
{{- $_ := set $claim.spec "storageClassName" . }}
{{- end }}
{{- if $values.oneMachine }}
{{- $_ := unset $pod "affinity" }}
{{- end }}
{{- if $values.zonesFromNodes }}
{{- include "perdure.zones" (dict "pod" $pod "root" .root) }}
{{- end }}
{{- /* Nodes read settings at their start, so a change starts new pods. */}}
{{- with include "perdure.settings" .root }}
{{- $_ := set $.spec.template.metadata "annotations" (dict "checksum/settings" (sha256sum .)) }}
{{- end }}
{{- end }}

{{- /* Applies the patch of the component `zones` to the pod. It has no output. */}}
{{- define "perdure.zones" }}
{{- $pod := .pod }}
{{- $container := first $pod.containers }}
{{- $component := .root.Files.Get "zones/kustomization.yaml" | fromYaml }}
{{- range fromYamlArray (first $component.patches).patch }}
{{- $owner := contains "/containers/0/" .path | ternary $container $pod }}
{{- $field := trimSuffix "/-" .path | base }}
{{- if hasSuffix "/-" .path }}
{{- $_ := set $owner $field (append (get $owner $field) .value) }}
{{- else }}
{{- $_ := set $owner $field .value }}
{{- end }}
{{- end }}
{{- $_ := set (first $pod.initContainers) "image" $container.image }}
{{- end }}

{{- define "perdure.settings" }}
{{- $settings := deepCopy .Values.settings }}
{{- if ne (int .Values.engineProcesses) 1 }}
{{- $_ := set $settings "PERDURE_ENGINE_PROCESSES" .Values.engineProcesses }}
{{- end }}
{{- range $name, $value := .Values.snapshots }}
{{- $_ := set $settings (printf "PERDURE_SNAPSHOTS__%s" ($name | replace "-" "_" | upper)) $value }}
{{- end }}
{{- range $name, $value := $settings }}
{{- /* As JSON, because Helm writes a million as 1e+06. */}}
{{ $name }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
{{- end }}
{{- end }}
