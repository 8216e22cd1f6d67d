{{- $name := include "everlog.name" . }}
{{- if contains "bootstrap_expect" (print .Values.config (keys .Values.env) | lower) }}
  {{- fail "bootstrap_expect would start an empty cluster after a loss of all volumes; run `everlog cluster init`" }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "everlog.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # The first pod cannot become ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "everlog.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "everlog.selector" . | nindent 8 }}
      annotations:
        checksum/config: {{ print .Values.config (.Files.Get "files/node.sh") | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      {{- if .Values.requireSeparateHosts }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "everlog.selector" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.requireZones | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels:
              {{- include "everlog.selector" . | nindent 14 }}
      containers:
        - name: everlog
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/etc/everlog/node, server]
          env:
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # Kubernetes copies this label from the pod's node.
            - name: ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            - { name: REQUIRE_ZONE, value: {{ quote .Values.requireZones }} }
            - { name: PEER_DOMAIN, value: {{ include "everlog.peerDomain" . }} }
            {{- range $key, $value := mergeOverwrite (include "everlog.env" . | fromYaml) .Values.env }}
            - { name: {{ quote $key }}, value: {{ quote $value }} }
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - { name: api, containerPort: 7233 }
            - { name: peer, containerPort: 7333 }
            - { name: metrics, containerPort: 7433 }
            {{- if .Values.ui.enabled }}
            - { name: ui, containerPort: 8233 }
            {{- end }}
          # A pod has no open port while it waits to join or is in maintenance. A restart would interrupt a restore.
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            failureThreshold: 1000000
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          # Three failed probes take longer than a leader election.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/everlog }
            - { name: tmp, mountPath: /tmp }
            - { name: config, mountPath: /etc/everlog, readOnly: true }
            - { name: api-tls, mountPath: /etc/everlog-tls/api, readOnly: true }
            - { name: peer-tls, mountPath: /etc/everlog-tls/peer, readOnly: true }
            - { name: metrics-token, mountPath: /etc/everlog-metrics, readOnly: true }
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: { name: {{ $name }}, defaultMode: 0555 }
        - name: api-tls
          secret: { secretName: {{ .Values.tls.apiSecret | default (print $name "-api-tls") }}, defaultMode: 0440 }
        - name: peer-tls
          secret: { secretName: {{ .Values.tls.peerSecret | default (print $name "-peer-tls") }}, defaultMode: 0440 }
        - name: metrics-token
          secret: { secretName: {{ include "everlog.tokenSecret" . }}, defaultMode: 0440 }
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
