{{/* What all containers have in common. */}}
{{- define "kontiki.container" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
image: {{ printf "%s:%s" .Values.image.repository (kindIs "string" $tag | ternary $tag (toJson $tag)) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- range $key, $value := pick .Values "envFrom" "resources" "securityContext" }}
{{- if $value }}
{{- dict $key $value | toYaml | nindent 0 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Variables from a map of their names to fields of the pod. */}}
{{- define "kontiki.fields" -}}
{{- $env := list }}
{{- range $name, $path := . }}
{{- $env = append $env (dict "name" $name "valueFrom" (dict "fieldRef" (dict "fieldPath" $path))) }}
{{- end }}
{{- toYaml $env }}
{{- end }}

{{/* The credentials are variables, so that commands run by `kubectl exec` have them too. */}}
{{- define "kontiki.env" -}}
{{ include "kontiki.fields" (dict "POD_NAME" "metadata.name") }}
{{- if eq .Values.tls.mode "secret" }}
- name: KONTIKI_SECRET_FILE
  value: /etc/kontiki/tls/secret
{{- else if eq .Values.tls.mode "certificates" }}
- name: KONTIKI_TLS_CERT
  value: /etc/kontiki/tls/tls.crt
- name: KONTIKI_TLS_KEY
  value: /etc/kontiki/tls/tls.key
- name: KONTIKI_TLS_CA
  value: /etc/kontiki/tls/ca.crt
- name: KONTIKI_NODE_NAMES
  value: {{ join "," .Values.tls.nodeNames | default (printf "*.%s" (include "kontiki.domain" .)) | quote }}
{{- else }}
- name: KONTIKI_INSECURE
  value: "1"
{{- end }}
{{- with .Values.extraEnv }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{- define "kontiki.mounts" -}}
volumeMounts:
  - name: data
    mountPath: /var/lib/kontiki
  - name: tmp
    mountPath: /tmp
  {{- if ne .Values.tls.mode "none" }}
  # Not with subPath, which would keep renewed certificates from the node.
  - name: tls
    mountPath: /etc/kontiki/tls
    readOnly: true
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Runs a script with the container's arguments. Only optional features may use this, because an image need not have a shell. */}}
{{- define "kontiki.script" -}}
{{ dict "command" (list "sh" "-c" . "kontiki") | toYaml }}
{{- end }}
