{{- /* A value as text, even if YAML or --set has read it as a number or a boolean. */}}
{{- define "perdure.text" }}
{{- if kindIs "string" . }}
{{- . }}
{{- else if not (kindIs "invalid" .) }}
{{- /* Helm reads numbers as floats, which are exact only below 2^53. */}}
{{- if and (kindIs "float64" .) (ge (maxf . (mulf . -1)) 9007199254740992.0) }}
{{- fail "a value is a number with too many digits for Helm: put it in quotes, or use --set-string" }}
{{- end }}
{{- /* As JSON, because Helm writes a million as 1e+06. */}}
{{- toJson . }}
{{- end }}
{{- end }}

{{- /* The entries of a map, one per line, with quoted keys and values. */}}
{{- define "perdure.textMap" }}
{{- range $name, $value := . }}
{{ quote $name }}: {{ include "perdure.text" $value | quote }}
{{- end }}
{{- end }}

{{- /* The name of the pods' ServiceAccount. Empty if they use the namespace's default. */}}
{{- define "perdure.serviceAccount" }}
{{- $name := include "perdure.text" (.Values.serviceAccount | default dict).name }}
{{- $name | default (include "perdure.createsServiceAccount" . | empty | ternary "" "perdure") }}
{{- end }}

{{- /* Not empty if the chart creates the ServiceAccount. */}}
{{- define "perdure.createsServiceAccount" }}
{{- $account := .Values.serviceAccount | default dict }}
{{- if or $account.create (and (not $account.name) (or $account.annotations .Values.zonesFromNodes)) }}
{{- true }}
{{- else if $account.annotations }}
{{- fail "serviceAccount.annotations needs serviceAccount.create=true: the chart can't change an existing account" }}
{{- end }}
{{- end }}

{{- /* Takes a value's name and the value. Renders it as a whole number, or nothing if it is unset. */}}
{{- define "perdure.count" }}
{{- $text := include "perdure.text" (last .) }}
{{- /* Helm's `int` would turn a typo into zero. */}}
{{- if not (regexMatch "^(0|[1-9][0-9]*)?$" $text) }}
{{- fail (printf "%s must be a whole number, not %q" (first .) $text) }}
{{- end }}
{{- $text }}
{{- end }}
