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
    # Without this, a deleted pod returns with its old template until the update reaches it, which needs ready pods.
    rollingUpdate:
      partition: 0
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
      {{- range $key, $value := pick .Values "affinity" "imagePullSecrets" "priorityClassName" "terminationGracePeriodSeconds" "tolerations" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- with include "kontiki.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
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
          {{- if and (eq $key "kubernetes.io/hostname") (eq $policy "DoNotSchedule") }}
          {{- with include "kontiki.minHosts" $ | int }}
          # With fewer usable hosts, as during a drain, a pod waits instead of settling beside another one.
          minDomains: {{ . }}
          {{- end }}
          {{- end }}
          # Hosts that these pods cannot use, such as those of the control plane, do not count as empty.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "kontiki.selectorLabels" $ | nindent 14 }}
        {{- end }}
      {{- $restores := include "kontiki.restores" . }}
      {{- if or $restores .Values.zoneLookup }}
      initContainers:
        {{- if .Values.zoneLookup }}
        - name: zone
          {{- include "kontiki.container" . | nindent 10 }}
          {{- include "kontiki.script" (.Files.Get "files/zone.sh") | nindent 10 }}
          env:
            {{- include "kontiki.fields" (dict "POD_HOST" "spec.nodeName") | nindent 12 }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            - name: kubernetes-api
              mountPath: /etc/kontiki/api
              readOnly: true
        {{- end }}
        {{- if $restores }}
        - name: restore
          {{- include "kontiki.container" . | nindent 10 }}
          {{- include "kontiki.script" (.Files.Get "files/restore.sh") | nindent 10 }}
          args:
            {{- range $option, $value := pick .Values.restore "from" "at" "history" }}
            {{- if $value }}
            - {{ printf "--%s=%s" $option $value | quote }}
            {{- end }}
            {{- end }}
            {{- range .Values.restore.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: OTHER_FOUNDERS
              value: {{ include "kontiki.members" . | splitList "," | rest | join " " | quote }}
            {{- include "kontiki.env" . | nindent 12 }}
          {{- include "kontiki.mounts" . | nindent 10 }}
        {{- end }}
      {{- end }}
      containers:
        - name: kontiki
          {{- include "kontiki.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          # The first process of a container ignores the signals that it does not handle.
          command: [sh, -c, "trap 'exit 0' TERM; while sleep 1; do :; done"]
          {{- else }}
          {{- if .Values.zoneLookup }}
          {{- include "kontiki.script" "read -r KONTIKI_POD_ZONE </tmp/zone; exec kontiki \"$@\"" | nindent 10 }}
          {{- else }}
          command: [kontiki]
          {{- end }}
          {{- /* A server replaces 0.0.0.0 if its pod has IPv6. */}}
          args:
            - server
            - --data=/var/lib/kontiki/node
            - --listen=0.0.0.0:7601
            - --advertise=$(POD_NAME).{{ include "kontiki.domain" . }}:7601
            - --members={{ include "kontiki.members" . }}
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
          {{- end }}
          env:
            {{- include "kontiki.podFields" . | nindent 12 }}
            {{- include "kontiki.env" . | nindent 12 }}
          ports:
            - name: grpc
              containerPort: 7601
            - name: http
              containerPort: 7611
          {{- $probes := dict "livenessProbe" "/livez" "readinessProbe" "/readyz" }}
          {{- if .Values.maintenance }}
          {{- $probes = omit $probes "livenessProbe" }}
          {{- end }}
          {{- range $probe, $path := $probes }}
          {{ $probe }}:
            httpGet:
              path: {{ $path }}
              port: http
            {{- with get $.Values $probe }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          {{- include "kontiki.mounts" . | nindent 10 }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if .Values.zoneLookup }}
        - name: kubernetes-api
          projected:
            sources:
              - serviceAccountToken:
                  path: token
              - configMap:
                  name: kube-root-ca.crt
        {{- end }}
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
