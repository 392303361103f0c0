{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- $isOnClaim := and $backup.existingClaim (hasPrefix "/backup/" (printf "%s/" $backup.destination)) }}
{{- if not (or $isOnClaim (hasPrefix "s3://" $backup.destination)) }}
{{- fail "backup.destination must be s3://bucket/prefix, or a directory in /backup with backup.existingClaim" }}
{{- end }}
{{- if and .Values.encryption.existingSecret (not $backup.keySecret) (not (has "--unencrypted" $backup.flags)) }}
{{- fail "the nodes encrypt their data: set backup.keySecret, or add --unencrypted to backup.flags" }}
{{- end }}
{{- if and $backup.tokenSecret (not .Values.tls.enabled) }}
{{- fail "backup.tokenSecret would be sent in plain text: remove it, or set tls.enabled" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "kvorum.name" . }}-backup
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels:
            {{- include "kvorum.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "kvorum.pod" . | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "kvorum.container" . | nindent 14 }}
              command: {{ concat (list "kvctl" "backup" "create" $backup.destination) $backup.flags | toJson }}
              env:
                {{- if $backup.tokenSecret }}
                - { name: KVCTL_ENDPOINTS, value: {{ include "kvorum.initialNodes" (list . 7101) | quote }} }
                - { name: KVCTL_CACERT, value: /etc/kvorum/token/ca.crt }
                - { name: KVCTL_TOKEN_FILE, value: /etc/kvorum/token/backup.token }
                {{- else }}
                {{- include "kvorum.kvctlEnv" . | nindent 16 }}
                {{- end }}
                {{- if $backup.keySecret }}
                - { name: KVCTL_BACKUP_KEY_FILE, value: /etc/kvorum/key/backup.key }
                {{- end }}
              {{- with $backup.envSecret }}
              envFrom: [{ secretRef: { name: {{ quote . }} } }]
              {{- end }}
              resources: {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                - { name: tmp, mountPath: /tmp }
                {{- if $backup.tokenSecret }}
                - { name: token, mountPath: /etc/kvorum/token, readOnly: true }
                {{- else if .Values.tls.enabled }}
                - { name: admin, mountPath: /etc/kvorum/admin, readOnly: true }
                {{- end }}
                {{- if $backup.keySecret }}
                - { name: key, mountPath: /etc/kvorum/key, readOnly: true }
                {{- end }}
                {{- if $backup.existingClaim }}
                - { name: backup, mountPath: /backup }
                {{- end }}
          volumes:
            - { name: tmp, emptyDir: {} }
            {{- if $backup.tokenSecret }}
            {{- include "kvorum.secretVolume" (list "token" $backup.tokenSecret) | nindent 12 }}
            {{- else if .Values.tls.enabled }}
            {{- include "kvorum.secretVolume" (list "admin" (include "kvorum.adminSecret" .)) | nindent 12 }}
            {{- end }}
            {{- with $backup.keySecret }}
            {{- include "kvorum.secretVolume" (list "key" .) | nindent 12 }}
            {{- end }}
            {{- with $backup.existingClaim }}
            - { name: backup, persistentVolumeClaim: { claimName: {{ quote . }} } }
            {{- end }}
{{- end }}
