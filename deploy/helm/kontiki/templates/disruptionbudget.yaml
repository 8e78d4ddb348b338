{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kontiki.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kontiki.labels" . | nindent 4 }}
spec:
  # With three replicas, any two pods may hold the majority of a partition, however many pods there are.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "kontiki.selectorLabels" . | nindent 6 }}
{{- end }}
