{{- $name := include "varve.name" . }}
# Before Kubernetes deletes the pods that a smaller set lacks, their nodes hand over their work and
# their votes. Afterwards the quorum might no longer have a majority.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  labels: {{- include "varve.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template:
    metadata:
      labels: {{- include "varve.selector" . | nindent 8 }}
        app.kubernetes.io/component: shrink
    spec:
      {{- include "varve.pod" . | nindent 6 }}
      restartPolicy: Never
      nodeSelector: {{ toJson .Values.storage.nodeSelector }}
      tolerations: {{ toJson .Values.storage.tolerations }}
      containers:
        {{- range $part := list "storage" "compute" }}
        - name: {{ $part }}
          {{- include "varve.container" $ | nindent 10 }}
          args:
            - node
            - shrink
            - {{ $name }}-{{ $part }}
            - {{ (get $.Values $part).replicas | quote }}
            - --object-store={{ include "varve.bucket" $ }}
          env: {{ toJson $.Values.storage.env }}
          resources:
            requests: { cpu: 10m, memory: 64Mi }
          securityContext: {{- include "varve.restricted" $ | nindent 12 }}
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
