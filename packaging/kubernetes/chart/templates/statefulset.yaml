{{- define "atoll.agentPod" -}}
{{- $listen := (include "atoll.settings" . | fromToml).listen -}}
{{- $secrets := append (.Values.secrets | default list) .Values.tlsSecret | compact | uniq -}}
{{ include "atoll.pod" . }}
{{- if .Values.launcher.enabled }}
serviceAccountName: {{ .Release.Name }}
{{- end }}
automountServiceAccountToken: {{ .Values.launcher.enabled }}
# Requests that have begun get a minute to finish.
terminationGracePeriodSeconds: 75
initContainers:
  - name: join
    {{- include "atoll.container" . | nindent 4 }}
    command: [/usr/bin/tini-static, --, /bin/sh, -ec]
    args:
      - |
        # Some storage drivers open a volume's files to fsGroup at every mount, and the agent refuses such keys.
        for keys in /var/lib/atoll/identity /var/lib/atoll/enrolling; do
          if [ -d $keys ]; then busybox chmod -R go= $keys; fi
        done
        if [ -e /var/lib/atoll/identity/chain.pem ]; then exit; fi
        if [ -e /join/token ]; then exec atoll join - < /join/token; fi
        echo "the site cannot join: create the Secret {{ .Values.joinSecret }} with the key token" >&2
        exit 1
    terminationMessagePolicy: FallbackToLogsOnError
    resources: {{ toJson .Values.resources }}
    volumeMounts:
      - {name: settings, mountPath: /etc/atoll}
      - {name: state, mountPath: /var/lib/atoll}
      - {name: tmp, mountPath: /tmp}
      - {name: join, mountPath: /join}
      {{- range $number, $secret := $secrets }}
      - {name: secret-{{ $number }}, mountPath: /secrets/{{ $secret }}}
      {{- end }}
containers:
  - name: agent
    {{- include "atoll.container" . | nindent 4 }}
    env:
      - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
      {{- range .Values.env }}
      - {{ toJson . }}
      {{- end }}
    readinessProbe:
      httpGet:
        path: /v2/health/ready
        port: {{ $listen.http_port }}
        scheme: {{ if $listen.http_certificate }}HTTPS{{ else }}HTTP{{ end }}
      periodSeconds: 2
      timeoutSeconds: 5
    # Asks the control process, which itself restarts the gateway and the workers. A start may take two minutes.
    livenessProbe:
      exec: {command: [atoll, members]}
      periodSeconds: 30
      timeoutSeconds: 20
      failureThreshold: 6
    terminationMessagePolicy: FallbackToLogsOnError
    resources: {{ toJson .Values.resources }}
    volumeMounts: {{- include "atoll.mounts" . | nindent 6 }}
      - {name: settings, mountPath: /etc/atoll}
      - {name: state, mountPath: /var/lib/atoll}
      - {name: run, mountPath: /run/atoll}
      {{- range $number, $secret := $secrets }}
      - {name: secret-{{ $number }}, mountPath: /secrets/{{ $secret }}}
      {{- end }}
volumes: {{- include "atoll.volumes" . | nindent 2 }}
  - {name: settings, configMap: {name: {{ quote .Release.Name }}}}
  - {name: run, emptyDir: {}}
  - {name: join, secret: {secretName: {{ quote .Values.joinSecret }}, optional: true}}
  {{- range $number, $secret := $secrets }}
  - {name: secret-{{ $number }}, secret: {secretName: {{ quote $secret }}}}
  {{- end }}
{{- end -}}

apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  # A second pod would be a second site.
  replicas: 1
  serviceName: {{ .Release.Name }}
  # Otherwise a pod that wrong settings keep from starting would not be replaced when you correct them.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "atoll.agentLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "atoll.agentLabels" . | nindent 8 }}
      annotations:
        checksum/settings: {{ include "atoll.settings" . | sha256sum }}
        kubectl.kubernetes.io/default-container: agent
    spec: {{- mergeOverwrite (include "atoll.agentPod" . | fromYaml) .Values.pod | toYaml | nindent 6 }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
