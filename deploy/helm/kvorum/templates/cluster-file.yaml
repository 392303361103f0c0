{{- $file := .Values.clusterFile | default dict }}
{{- if and $file.prune (not $file.content) }}
{{- fail "clusterFile.prune has no use without a file: remove it, or add --set-file clusterFile.content=FILE" }}
{{- end }}
{{- if and $file.content .Values.replicas }}
{{- $name := include "kvorum.name" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-cluster-file
  labels: {{- include "kvorum.labels" . | nindent 4 }}
data:
  cluster.yaml: {{ toJson $file.content }}
---
# Not after a rollback: pruning by the earlier file would drop the keyspaces that were added since.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-apply
  {{- include "kvorum.hook" (list . "post-install,post-upgrade" 1) | nindent 2 }}
spec:
  activeDeadlineSeconds: 1800
  ttlSecondsAfterFinished: 86400
  backoffLimit: 5
  # A file that is unreadable, invalid or denied stays so.
  podFailurePolicy:
    rules:
      - { action: FailJob, onExitCodes: { operator: In, values: [1, 2, 8] } }
  template:
    metadata:
      labels:
        {{- include "kvorum.labels" . | nindent 8 }}
        app.kubernetes.io/component: apply
    spec:
      {{- include "kvorum.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: apply
          {{- include "kvorum.container" . | nindent 10 }}
          # A keyspace's replicas depend on the number of nodes, so all must have joined. Each has one peer address.
          command:
            - sh
            - -c
            - |
              until [ "$(kvctl node list | grep -c :7201)" -ge {{ int .Values.replicas }} ]; do
                echo "waiting for {{ int .Values.replicas }} node(s) to join"
                sleep 2
              done
              exec kvctl apply -f /etc/kvorum/file/cluster.yaml{{ if $file.prune }} --prune --yes{{ end }}
          env: {{- include "kvorum.kvctlEnv" . | nindent 12 }}
          resources: {{ toJson ($file.resources | default dict) }}
          volumeMounts:
            - { name: file, mountPath: /etc/kvorum/file, readOnly: true }
            {{- if .Values.tls.enabled }}
            - { name: admin, mountPath: /etc/kvorum/admin, readOnly: true }
            {{- end }}
      volumes:
        - { name: file, configMap: { name: {{ $name }}-cluster-file } }
        {{- if .Values.tls.enabled }}
        {{- include "kvorum.secretVolume" (list "admin" (include "kvorum.adminSecret" .)) | nindent 8 }}
        {{- end }}
{{- end }}
