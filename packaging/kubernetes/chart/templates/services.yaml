{{- $listen := (include "atoll.settings" . | fromToml).listen -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  type: {{ .Values.serviceType }}
  selector: {{- include "atoll.agentLabels" . | nindent 4 }}
  ports:
    {{- range $name := list "http" "grpc" "metrics" }}
    {{- with get $listen (print $name "_port") }}
    - {name: {{ $name }}, port: {{ . }}}
    {{- end }}
    {{- end }}
{{- with .Values.meshServiceType }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-mesh
  labels: {{- include "atoll.labels" $ | nindent 4 }}
spec:
  type: {{ . }}
  # A site that takes no requests is still a member.
  publishNotReadyAddresses: true
  selector: {{- include "atoll.agentLabels" $ | nindent 4 }}
  ports:
    - {name: mesh, port: {{ $listen.mesh_port }}}
    - {name: gossip, port: {{ $listen.mesh_port }}, protocol: UDP}
{{- end }}
