{{- /*
Finds the keys that the chart doesn't read. Renders a YAML map from each key's path to the key that was probably meant,
or to an empty string.

Only sections with a fixed set of keys are checked. The others are free-form, or are passed on to Kubernetes. `global`
and `enabled` belong to a parent chart. There is no values.schema.json, because Helm would also enforce it on upgrades.
*/}}
{{- define "perdure.unknownKeys" }}
{{- $pod := "nodeSelector tolerations affinity podLabels podAnnotations priorityClassName extraVolumes extraVolumeMounts" }}
{{- $sections := dict
  "" (cat $pod "global enabled image program workers imagePullSecrets serviceAccount fixedUser replicas engineProcesses"
    "zonesFromNodes updatePolicy storage resources snapshots settings secrets ingress oneMachine")
  "image." "repository tag"
  "ingress." "host class tlsSecret annotations"
  "secrets." "cluster credentials"
  "serviceAccount." "name create annotations"
  "storage." "size class"
  "workers." (cat $pod "program image replicas args graceSeconds env resources")
  "workers.image." "repository tag"
}}
{{- $meant := dict
  "persistence" "storage"
  "replicaCount" "replicas"
  "snapshot" "snapshots"
  "storage.storageClass" "storage.class"
  "storageClass" "storage.class"
}}
{{- $unknown := dict }}
{{- range $prefix, $known := $sections }}
{{- $section := $.Values }}
{{- range splitList "." $prefix | compact }}
{{- $section = index $section . | default dict }}
{{- end }}
{{- range $key, $value := $section }}
{{- /* Setting a key to null is how an upgrade removes it from reused values. */}}
{{- if not (or (has $key (splitList " " $known)) (kindIs "invalid" $value)) }}
{{- $path := print $prefix $key }}
{{- $_ := set $unknown $path (get $meant $path) }}
{{- end }}
{{- end }}
{{- end }}
{{- /* These maps become a ConfigMap and a Secret, which can't hold the forms of a container's `env`. */}}
{{- range $path, $variables := dict "settings" .Values.settings "secrets.credentials" .Values.secrets.credentials }}
{{- range $name, $value := $variables }}
{{- if kindIs "slice" $variables }}
{{- $_ := set $unknown (print $path "[]") "a map of names to values" }}
{{- else if and (kindIs "map" $value) (hasKey $value "valueFrom") }}
{{- $_ := set $unknown (print $path "." $name ".valueFrom") "a key of the Secret perdure-credentials" }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $unknown }}
{{- end }}

{{- /*
Stops an install that has a well-known mistake, or any unknown key directly below `workers`. Other unknown keys may be
deliberate, such as those that hold YAML anchors. An upgrade is never stopped, because its release is already running.
*/}}
{{- define "perdure.refuseMistakenKeys" }}
{{- if .Release.IsInstall }}
{{- $mistakes := list }}
{{- range $path, $meant := include "perdure.unknownKeys" . | fromYaml }}
{{- if $meant }}
{{- $mistakes = append $mistakes (printf "%s is not a value of this chart: use %s" $path $meant) }}
{{- else if regexMatch `^workers\.[^.]+$` $path }}
{{- $mistakes = append $mistakes (printf "%s is not a value of this chart: see values.yaml" $path) }}
{{- end }}
{{- end }}
{{- with $mistakes }}
{{- fail (join "; " .) }}
{{- end }}
{{- end }}
{{- end }}
