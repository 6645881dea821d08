{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "varve.name" . }}
  labels: {{- include "varve.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alert rules expect job="varve".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "varve.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: monitoring
      relabelings:
        - targetLabel: varve_cluster
          replacement: {{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
