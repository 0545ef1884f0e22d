{{- /* Applies the chart's values to the StatefulSet. Renders nothing. */}}
{{- define "perdure.nodes" }}
{{- $values := .root.Values }}
{{- $pod := .spec.template.spec }}
{{- $container := first $pod.containers }}
{{- $claim := first .spec.volumeClaimTemplates }}
{{- $replicas := include "perdure.replicas" .root | fromYaml }}
{{- $_ := set .spec "replicas" (int $replicas.count) }}
{{- if $replicas.applied }}
{{- $_ := set .metadata "annotations" (dict "perdure/replicas" $replicas.applied) }}
{{- end }}
{{- with include "perdure.text" $values.program }}
{{- $_ := set $container "args" (list "server" .) }}
{{- end }}
{{- $tag := include "perdure.text" $values.image.tag | default .root.Chart.AppVersion }}
{{- $_ := set $container "image" (printf "%s:%s" (include "perdure.text" $values.image.repository) $tag) }}
{{- $_ := set $container "resources" $values.resources }}
{{- $_ := set $claim.spec.resources.requests "storage" (include "perdure.text" $values.storage.size) }}
{{- with include "perdure.text" $values.storage.class }}
{{- $_ := set $claim.spec "storageClassName" . }}
{{- end }}
{{- if $values.oneMachine }}
{{- $_ := unset $pod "affinity" }}
{{- end }}
{{- if $values.zonesFromNodes }}
{{- include "perdure.zones" (dict "pod" $pod "root" .root) }}
{{- end }}
{{- with include "perdure.serviceAccount" .root }}
{{- $_ := set $pod "serviceAccountName" . }}
{{- end }}
{{- range $values.imagePullSecrets }}
{{- $secret := . }}
{{- if kindIs "map" . }}
{{- $secret = required "an entry of imagePullSecrets has no name" .name }}
{{- end }}
{{- $secret = dict "name" (include "perdure.text" $secret) }}
{{- $_ := set $pod "imagePullSecrets" (append ($pod.imagePullSecrets | default list) $secret) }}
{{- end }}
{{- /* With --reuse-values, this value is missing if the release was installed from an earlier chart. */}}
{{- if eq (toString $values.fixedUser) "false" }}
{{- $_ := set $pod "securityContext" (omit $pod.securityContext "runAsUser" "runAsGroup" "fsGroup") }}
{{- end }}
{{- /* Nodes read their environment when they start, so a change has to replace the pods. */}}
{{- $annotations := .spec.template.metadata.annotations }}
{{- with include "perdure.settings" .root }}
{{- $_ := set $annotations "checksum/settings" (sha256sum .) }}
{{- end }}
{{- with include "perdure.textMap" $values.secrets.credentials }}
{{- $_ := set $annotations "checksum/credentials" (sha256sum .) }}
{{- end }}
{{- /* Kubernetes rejects other duplicate names, but silently replaces this volume with the claim. */}}
{{- range $values.extraVolumes }}
{{- if eq (toString .name) $claim.metadata.name }}
{{- fail (printf "extraVolumes can't contain a volume named %s, which is the nodes' own: rename it" .name) }}
{{- end }}
{{- end }}
{{- include "perdure.customizePod" (dict "values" $values "metadata" .spec.template.metadata "pod" $pod "container" $container) }}
{{- end }}

{{- /* Applies the `zones` component's patch to the pod. Renders nothing. */}}
{{- define "perdure.zones" }}
{{- $pod := .pod }}
{{- $container := first $pod.containers }}
{{- $component := .root.Files.Get "files/zones/kustomization.yaml" | fromYaml }}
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
{{- include "perdure.textMap" $settings }}
{{- end }}
