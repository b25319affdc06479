{{- define "atoll.labels" -}}
app.kubernetes.io/name: atoll
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "atoll.agentLabels" -}}
{{ include "atoll.labels" . }}
app.kubernetes.io/component: agent
{{- end }}

{{/* The operator's settings over those of the chart. They stay TOML, as Helm makes floats of the integers in values. */}}
{{- define "atoll.settings" -}}
{{- $given := fromToml .Values.settings }}
{{- with $given.Error }}{{ fail (print "settings is not TOML: " .) }}{{ end }}
{{- range $key := list "state_dir" "runtime_dir" }}
{{- if dig "site" $key "" $given }}{{ fail (print "remove site." $key " from settings: the chart mounts that folder") }}{{ end }}
{{- end }}
{{- $all := mergeOverwrite (include "atoll.defaults" . | fromToml) $given }}
{{- if not (or $all.listen.http_certificate $all.listen.plain_http) }}
{{- fail "tokens and data would be sent unencrypted: set tlsSecret, or plainHttp=true if the network is protected otherwise" }}
{{- end }}
{{- $service := printf "%s.%s.svc" .Release.Name .Release.Namespace }}
{{- $_ := set $all.listen "http_names" (append ($all.listen.http_names | default list) $service) }}
{{- toToml $all }}
{{- end }}

{{- define "atoll.defaults" -}}
[listen]
http_host = "0.0.0.0"
http_port = 8000
grpc_port = 8001
metrics_port = 8002
mesh_port = 7411
{{- with .Values.tlsSecret }}
http_certificate = "/secrets/{{ . }}/tls.crt"
http_key = "/secrets/{{ . }}/tls.key"
{{- end }}
{{- if .Values.plainHttp }}
plain_http = true
{{- end }}
[discovery]
mdns = false
{{- if .Values.launcher.enabled }}
[training.launcher]
command = ["/opt/atoll/bin/python", "-I", "/usr/share/atoll/kubernetes_launcher.py", "/etc/atoll/job.json", "{processes}"]
folder = "/shared"
processes = {{ int .Values.launcher.processes }}
{{- end }}
{{- end }}

{{/* What the pods of the agent and of the ranks have in common. */}}
{{- define "atoll.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "atoll.container" -}}
image: {{ required "set image to where you have pushed Atoll's image" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "atoll.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- range $number, $claim := .Values.dataClaims }}
{{- /* Read-only here too, or the kubelet would give the files to fsGroup. */}}
- {name: data-{{ $number }}, persistentVolumeClaim: {claimName: {{ quote $claim }}, readOnly: true}}
{{- end }}
{{- if .Values.launcher.enabled }}
- name: shared
  persistentVolumeClaim:
    claimName: {{ required "set launcher.claim to a claim that all nodes can write" .Values.launcher.claim | quote }}
{{- end }}
{{- end }}

{{- define "atoll.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- range $number, $claim := .Values.dataClaims }}
- {name: data-{{ $number }}, mountPath: /data/{{ $claim }}, readOnly: true}
{{- end }}
{{- if .Values.launcher.enabled }}
- {name: shared, mountPath: /shared}
{{- end }}
{{- end }}

{{/* The Job of a round; the launcher adds the number of ranks and their program. */}}
{{- define "atoll.job" -}}
apiVersion: batch/v1
kind: Job
metadata:
  generateName: {{ .Release.Name | trunc 40 }}-round-
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  # If the launcher is killed, the ranks end by themselves, and Kubernetes removes the Job.
  ttlSecondsAfterFinished: 30
  # With this rule, the Job's status names the pod that failed and its exit code.
  podFailurePolicy:
    rules: [{action: FailJob, onExitCodes: {operator: NotIn, values: [0]}}]
  template:
    metadata:
      labels: {{- include "atoll.labels" . | nindent 8 }}
        app.kubernetes.io/component: rank
    spec: {{ mergeOverwrite (include "atoll.rankPod" . | fromYaml) .Values.launcher.pod | toJson }}
{{- end }}

{{- define "atoll.rankPod" -}}
{{ include "atoll.pod" . }}
automountServiceAccountToken: false
restartPolicy: Never
terminationGracePeriodSeconds: 3
containers:
  - name: rank
    {{- include "atoll.container" . | nindent 4 }}
    command: [/usr/bin/tini-static, --]
    env: {{ .Values.launcher.env | default list | toJson }}
    resources: {{ toJson .Values.launcher.resources }}
    volumeMounts: {{- include "atoll.mounts" . | nindent 6 }}
      - {name: shm, mountPath: /dev/shm}
volumes: {{- include "atoll.volumes" . | nindent 2 }}
  # NCCL needs more than a container's 64 MiB.
  - {name: shm, emptyDir: {medium: Memory}}
{{- end }}
