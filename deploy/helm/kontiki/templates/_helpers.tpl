{{- define "kontiki.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* A StatefulSet's name has at most 52 characters, because a label of its pods appends a hash. A service's name has no dots. */}}
{{- define "kontiki.fullname" -}}
{{- $name := include "kontiki.name" . }}
{{- $joined := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- .Values.fullnameOverride | default $joined | replace "." "-" | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "kontiki.selectorLabels" -}}
app.kubernetes.io/name: {{ include "kontiki.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "kontiki.labels" -}}
{{ include "kontiki.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service | quote }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | quote }}
{{- end }}

{{/* Labels and annotations must be strings, but `--set` makes numbers and booleans. */}}
{{- define "kontiki.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}
{{- $_ := set $strings $key (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- toYaml $strings }}
{{- end }}

{{/* The domain of the pods' DNS names. */}}
{{- define "kontiki.domain" -}}
{{ include "kontiki.fullname" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "kontiki.secretName" -}}
{{ .Values.tls.secretName | default (include "kontiki.fullname" .) }}
{{- end }}

{{/*
The number of pods that create the cluster. Pods with another list of founders would create a second cluster. So the number is
recorded in the template of the volume claims, which Kubernetes does not allow to change, and in the claims, which outlast an
uninstall.
*/}}
{{- define "kontiki.founders" -}}
{{- $name := include "kontiki.fullname" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $claim := dig "spec" "volumeClaimTemplates" list $set | first }}
{{- $claim = $claim | default (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name)) }}
{{- $recorded := dig "metadata" "annotations" "kontiki/founders" "0" $claim | int }}
{{- $given := int .Values.founders }}
{{- if and $recorded $given (ne $recorded $given) }}
{{- fail (printf "founders is %d, but this cluster was created with %d, which cannot change; set founders to %d" $given $recorded $recorded) }}
{{- end }}
{{- $recorded | default $given | default (min 3 (int .Values.replicaCount)) }}
{{- end }}

{{/*
The addresses by which a node finds its cluster. A sole founder that loses its volume has nobody to ask, and would create a second
cluster. So its list grows with the pods. Listed nodes join a cluster if one of them has it, and otherwise create one together.
*/}}
{{- define "kontiki.members" -}}
{{- $founders := include "kontiki.founders" . | int }}
{{- $members := list }}
{{- range $ordinal := until (eq $founders 1 | ternary (min 3 (int .Values.replicaCount)) $founders | int) }}
{{- $members = append $members (printf "%s-%d.%s:7601" (include "kontiki.fullname" $) $ordinal (include "kontiki.domain" $)) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{- define "kontiki.serviceAccount" -}}
{{ .Values.serviceAccountName | default (empty .Values.zoneLookup | ternary "" (include "kontiki.fullname" .)) }}
{{- end }}

{{/* The spec of the installed release's pods, as JSON. It is empty before the install, and for `helm template`. */}}
{{- define "kontiki.installed" -}}
{{ lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kontiki.fullname" .) | dig "spec" "template" "spec" dict | toJson }}
{{- end }}

{{/* Not empty if the pods restore a backup. After `--reuse-values`, the values of an older chart have no `restore`. */}}
{{- define "kontiki.restores" -}}
{{- if and (.Values.restore).from (not .Values.maintenance) }}
{{- $spec := include "kontiki.installed" . | fromJson }}
{{- $serves := false }}
{{- range $spec.containers }}
{{- $serves = or $serves (has "server" (.args | default list)) }}
{{- end }}
{{- range $spec.initContainers }}
{{- $serves = and $serves (ne .name "restore") }}
{{- end }}
{{- if $serves }}
{{- fail "restore.from would have no effect, because this release has already created a cluster; uninstall it and delete its volume claims, or move its data aside in maintenance mode (see docs/operate/deploy.md)" }}
{{- end }}
{{- true }}
{{- end }}
{{- end }}
