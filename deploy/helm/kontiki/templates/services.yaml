# Gives each pod its DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kontiki.fullname" . }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kontiki.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after the others have reached it.
  publishNotReadyAddresses: true
  selector:
    {{- include "kontiki.selectorLabels" . | nindent 4 }}
  ports:
    - name: grpc
      port: 7601
      targetPort: grpc
    - name: http
      port: 7611
      targetPort: http
---
# Leads clients to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kontiki.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kontiki.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- include "kontiki.strings" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "kontiki.selectorLabels" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.service.port }}
      targetPort: grpc
      # A proxy must pass TLS through, because the nodes identify callers by it.
      appProtocol: tcp
