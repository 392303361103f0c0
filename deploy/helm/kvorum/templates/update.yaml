{{- /* The defaults are repeated here, because `--reuse-values` also reuses those of the installed chart. */ -}}
{{- $update := .Values.update | default dict }}
{{- if dig "enabled" true $update }}
{{- $name := include "kvorum.name" . }}
{{- $pods := list }}
{{- range until (max 1 .Values.replicas | int) }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-update
  labels: {{- include "kvorum.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-update
  labels: {{- include "kvorum.labels" . | nindent 4 }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get] }
  - { apiGroups: [""], resources: [pods], verbs: [list] }
  - { apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [delete] }
  - { apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-update
  labels: {{- include "kvorum.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-update }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-update, namespace: {{ quote .Release.Namespace }} }
---
# Replaces the outdated pods. It runs in the new image, so one that cannot be pulled or run touches no pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-update
  {{- include "kvorum.hook" (list . "post-upgrade,post-rollback" 0) | nindent 2 }}
spec:
  # A second attempt would not know which pods the first has replaced.
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "kvorum.labels" . | nindent 8 }}
        app.kubernetes.io/component: update
    spec:
      {{- include "kvorum.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-update
      restartPolicy: Never
      containers:
        - name: update
          {{- include "kvorum.container" . | nindent 10 }}
          command:
            - kvctl
            - cluster
            - update-pods
            - {{ quote $name }}
            - {{ printf "--min-ready=%s" ($update.minReady | default "15s") | quote }}
            - {{ printf "--wait-max=%s" ($update.waitMax | default "10m") | quote }}
            {{- if not (dig "checkNodes" true $update) }}
            - --pods-only
            {{- end }}
          env: {{- include "kvorum.kvctlEnv" . | nindent 12 }}
          resources: {{ toJson ($update.resources | default dict) }}
          {{- if .Values.tls.enabled }}
          volumeMounts:
            - { name: admin, mountPath: /etc/kvorum/admin, readOnly: true }
      volumes: {{- include "kvorum.secretVolume" (list "admin" (include "kvorum.adminSecret" .)) | nindent 8 }}
          {{- end }}
{{- end }}
