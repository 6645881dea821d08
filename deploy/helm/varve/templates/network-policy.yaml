{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "varve.name" . }}
  labels: {{- include "varve.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "varve.selector" . | nindent 6 }}
  # Outgoing connections stay open: for the bucket, imports and foreign servers.
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "varve.selector" . | nindent 14 }}
    - ports:
        - port: 5432
        - port: 7430
        - port: 7431
        # The other endpoints of the first project.
        - port: 7600
          endPort: 32767
      {{- with .Values.networkPolicy.clients }}
      from: {{ toJson . }}
      {{- end }}
    - ports:
        - port: 7429
      from: {{ .Values.networkPolicy.monitoring | default (list (dict "namespaceSelector" dict)) | toJson }}
{{- end }}
