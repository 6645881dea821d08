{{- $name := include "varve.name" . }}
{{- range $change := ternary (list "upgrade" "rollback") list .Values.hooks }}
{{- with $ }}
---
# Before Kubernetes deletes the pods that a smaller set lacks, their nodes hand over their work and
# their votes. Afterwards the quorum might no longer have a majority.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-before-{{ $change }}
  labels: {{- include "varve.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-{{ $change }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "varve.selector" . | nindent 8 }}
        app.kubernetes.io/component: hook
      annotations: {{ toJson .Values.storage.podAnnotations }}
    spec:
      {{- include "varve.pod" . | nindent 6 }}
      restartPolicy: Never
      nodeSelector: {{ toJson .Values.storage.nodeSelector }}
      tolerations: {{ toJson .Values.storage.tolerations }}
      {{- /* The computes shrink only once the storage nodes have passed their check. */}}
      {{- range $part := list "storage" "compute" }}
      {{ ternary "initContainers" "containers" (eq $part "storage") }}:
        - name: {{ $part }}
          {{- include "varve.container" $ | nindent 10 }}
          args:
            - node
            - shrink
            - {{ $name }}-{{ $part }}
            - {{ (get $.Values $part).replicas | quote }}
            - --object-store={{ include "varve.bucket" $ }}
            - --only-with={{ include "varve.firstNode" $ }}
            {{- if and (eq $part "storage") (eq $change "upgrade") }}
            # A StatefulSet begins a rollout even if one of its pods is down.
            - --check-ready=7429
            {{- end }}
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
{{- end }}
{{- end }}
