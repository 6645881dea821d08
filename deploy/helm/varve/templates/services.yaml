{{- $name := include "varve.name" . }}
# For clients: any compute's proxy leads to any endpoint.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "varve.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "varve.selector" . | nindent 4 }}
    app.kubernetes.io/component: compute
  ports:
    - { name: postgres, port: 5432, targetPort: postgres }
    - { name: proxy, port: 7430, targetPort: proxy }
    - { name: api, port: 7431, targetPort: api }
---
# Gives each pod its name in DNS. The nodes must find each other before they can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "varve.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "varve.selector" . | nindent 4 }}
  ports:
    - { name: nodes, port: 7432, targetPort: nodes }
