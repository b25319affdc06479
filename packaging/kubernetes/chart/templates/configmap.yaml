apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
data:
  atoll.toml: | {{- include "atoll.settings" . | nindent 4 }}
  {{- if .Values.launcher.enabled }}
  job.json: | {{- include "atoll.job" . | fromYaml | toPrettyJson | nindent 4 }}
  {{- end }}
