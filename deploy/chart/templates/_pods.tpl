{{- /*
Adds the values that nodes and workers have in common to a pod template. Renders nothing.

`values` is the top level for the nodes, and `workers` for the workers. `metadata`, `pod` and `container` are changed in
place. Any value may be missing: the workers' have no defaults, and --reuse-values drops the defaults of a newer chart.
*/}}
{{- define "perdure.customizePod" }}
{{- $values := .values }}
{{- include "perdure.addEntries" (list .metadata "labels" $values.podLabels) }}
{{- include "perdure.addEntries" (list .metadata "annotations" $values.podAnnotations) }}
{{- include "perdure.addEntries" (list .pod "nodeSelector" $values.nodeSelector) }}
{{- include "perdure.addItems" (list .pod "tolerations" $values.tolerations) }}
{{- include "perdure.addItems" (list .pod "volumes" $values.extraVolumes) }}
{{- include "perdure.addItems" (list .container "volumeMounts" $values.extraVolumeMounts) }}
{{- with include "perdure.text" $values.priorityClassName }}
{{- $_ := set $.pod "priorityClassName" . }}
{{- end }}
{{- /* Helm's `merge` would replace one list of rules with the other, instead of joining them. */}}
{{- range $kind, $rules := $values.affinity }}
{{- range $when, $terms := $rules }}
{{- if $terms }}
{{- $affinity := $.pod.affinity | default dict }}
{{- $merged := get $affinity $kind | default dict }}
{{- with get $merged $when }}
{{- $terms = concat . $terms }}
{{- end }}
{{- $_ := set $.pod "affinity" (set $affinity $kind (set $merged $when $terms)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Takes an object, the name of a map in it, and entries to add as text. Existing entries win, and null means unset. */}}
{{- define "perdure.addEntries" }}
{{- $owner := index . 0 }}
{{- $field := index . 1 }}
{{- $entries := get $owner $field | default dict }}
{{- range $name, $value := index . 2 }}
{{- if not (or (hasKey $entries $name) (kindIs "invalid" $value)) }}
{{- $_ := set $owner $field (set $entries $name (include "perdure.text" $value)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Takes an object, the name of a list in it, and items to append. */}}
{{- define "perdure.addItems" }}
{{- $owner := index . 0 }}
{{- $field := index . 1 }}
{{- with index . 2 }}
{{- $_ := set $owner $field (concat (get $owner $field | default list) .) }}
{{- end }}
{{- end }}
