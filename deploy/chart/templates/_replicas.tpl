{{- /*
Decides how many pods to run, and which nodes to remove. Renders YAML with these fields:

  count:     the number of pods
  requested: the `replicas` value as text, or empty if it is unset
  applied:   the value that was last set, which the StatefulSet stores in an annotation
  surplus:   the pods whose nodes are to be removed, highest first

Removal is permanent, so a value below the live count isn't enough: someone may have run `kubectl scale`. The value must
also be below the one that was last applied. Charts before 0.9.0 didn't store theirs.

`helm template` can't look anything up, so it never removes nodes. The admission policies reject an unsafe count.
*/}}
{{- define "perdure.replicas" }}
{{- $requested := include "perdure.count" (list "replicas" .Values.replicas) }}
{{- $count := $requested | default 3 | int }}
{{- $applied := "" }}
{{- $surplus := list }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "perdure" }}
{{- $live := int .spec.replicas }}
{{- $applied = dig "annotations" "perdure/replicas" "" .metadata }}
{{- if not $requested }}
{{- $count = $live }}
{{- else if eq $requested $applied }}
{{- $count = max $count $live }}
{{- /* Fewer than three nodes can't survive a failure, so the chart never removes nodes to get there. */}}
{{- else if and (lt $count $live) (ge $count 3) }}
{{- if ge $count (int $applied) }}
{{- fail (printf "replicas is %d, but the cluster has %d pods, and the chart has no record of a higher value. Upgrade with replicas=%d in your values first. To remove nodes permanently, lower it afterwards" $count $live $live) }}
{{- end }}
{{- range untilStep $count $live 1 }}
{{- $surplus = prepend $surplus (printf "perdure-%d" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- dict "count" $count "requested" $requested "applied" ($requested | default $applied) "surplus" $surplus | toYaml }}
{{- end }}
