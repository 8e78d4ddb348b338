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
The flag by which a node finds its cluster. A sole founder that loses its volume has nobody to ask, and would create a second
cluster. So once such a cluster has grown, its pods only join.
*/}}
{{- define "kontiki.peersFlag" -}}
{{- $founders := include "kontiki.founders" . | int }}
{{- $joins := and (eq $founders 1) (gt (int .Values.replicaCount) 1) }}
{{- $peers := list }}
{{- range $ordinal := until ($joins | ternary 3 $founders) }}
{{- $address := printf "%s-%d.%s:7601" (include "kontiki.fullname" $) $ordinal (include "kontiki.domain" $) }}
{{- $peers = append $peers $address }}
{{- end }}
{{- printf "--%s=%s" ($joins | ternary "join" "members") (join "," $peers) }}
{{- end }}
