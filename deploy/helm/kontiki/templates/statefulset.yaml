apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "kontiki.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kontiki.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ include "kontiki.fullname" . }}-peers
  # No node is ready before a majority runs, so the pods cannot start one after the other.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: {{ int .Values.minReadySeconds }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "kontiki.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kontiki.strings" (merge (include "kontiki.selectorLabels" . | fromYaml) (.Values.podLabels | default dict)) | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- include "kontiki.strings" . | nindent 8 }}
      {{- end }}
    spec:
      # The variables of a service named kontiki would have the prefix of the program's settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- range $key, $value := pick .Values "affinity" "imagePullSecrets" "priorityClassName" "serviceAccountName" "terminationGracePeriodSeconds" "tolerations" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- include "kontiki.strings" . | nindent 8 }}
      {{- end }}
      {{- with .Values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $policy := dict "kubernetes.io/hostname" .Values.spread.hosts "topology.kubernetes.io/zone" .Values.spread.zones }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $policy }}
          # Hosts that these pods cannot use, such as those of the control plane, do not count as empty.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "kontiki.selectorLabels" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: kontiki
          {{- $tag := .Values.image.tag | default .Chart.AppVersion }}
          image: {{ printf "%s:%s" .Values.image.repository (kindIs "string" $tag | ternary $tag (toJson $tag)) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [kontiki]
          args:
            - server
            - --data=/var/lib/kontiki/node
            - --listen=0.0.0.0:7601
            - --advertise=$(POD_NAME).{{ include "kontiki.domain" . }}:7601
            - {{ include "kontiki.peersFlag" . }}
            - --http=0.0.0.0:7611
            {{- if .Values.httpOpen }}
            - --http-open
            {{- end }}
            {{- with .Values.memoryBudget }}
            - --memory={{ . }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          # The credentials are variables, so that commands run by `kubectl exec` have them too.
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- with .Values.zoneField }}
            - name: KONTIKI_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: {{ quote . }}
            {{- end }}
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
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- range $key, $value := pick .Values "envFrom" "resources" "securityContext" }}
          {{- if $value }}
          {{- dict $key $value | toYaml | nindent 10 }}
          {{- end }}
          {{- end }}
          ports:
            - name: grpc
              containerPort: 7601
            - name: http
              containerPort: 7611
          {{- range $probe, $path := dict "livenessProbe" "/livez" "readinessProbe" "/readyz" }}
          {{ $probe }}:
            httpGet:
              path: {{ $path }}
              port: http
            {{- with get $.Values $probe }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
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
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if ne .Values.tls.mode "none" }}
        - name: tls
          secret:
            secretName: {{ include "kontiki.secretName" . | quote }}
            # 0440. The files belong to root, and the node reads them as a member of fsGroup.
            defaultMode: 288
            items:
              {{- range eq .Values.tls.mode "secret" | ternary (list "secret") (list "tls.crt" "tls.key" "ca.crt") }}
              - key: {{ . }}
                path: {{ . }}
              {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  # This cannot change after the install, so it has no label with a version.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          kontiki/founders: {{ include "kontiki.founders" . | quote }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
