{{/* The prefix of all names. It leaves room for the suffixes of pods, jobs and revisions. */}}
{{- define "kvorum.name" -}}
{{- $name := contains "kvorum" .Release.Name | ternary .Release.Name (printf "%s-kvorum" .Release.Name) -}}
{{- if gt (len $name) 45 }}{{ fail "the release name is too long: use at most 38 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "kvorum.domain" -}}
{{ include "kvorum.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names of the client Service, separated by commas. */}}
{{- define "kvorum.serviceNames" -}}
{{- $name := include "kvorum.name" . -}}
{{- $long := printf "%s.%s" $name .Release.Namespace -}}
{{ $name }},{{ $long }},{{ $long }}.svc,{{ $long }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes the root and a port. The initial nodes with that port, separated by commas. */}}
{{- define "kvorum.initialNodes" -}}
{{- $root := first . -}}
{{- range $index := until (int $root.Values.initialNodes) -}}
{{ if $index }},{{ end }}{{ include "kvorum.name" $root }}-{{ $index }}.{{ include "kvorum.domain" $root }}:{{ last $ }}
{{- end -}}
{{- end }}

{{- define "kvorum.labels" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "kvorum.selector" -}}
{{ include "kvorum.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "kvorum.adminSecret" -}}
{{ .Values.tls.existingAdminSecret | default (printf "%s-admin" (include "kvorum.name" .)) }}
{{- end }}

{{/* What the pods of nodes and of jobs share. It meets the restricted Pod Security Standard. */}}
{{- define "kvorum.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "kvorum.container" -}}
{{- $missing := "image.repository is missing: build deploy/Containerfile, push it, and --set image.repository=NAME" -}}
image: "{{ required $missing .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The environment with which kvctl administers the cluster. */}}
{{- define "kvorum.kvctlEnv" -}}
- { name: KVCTL_ENDPOINTS, value: {{ include "kvorum.initialNodes" (list . 7101) | quote }} }
{{- if .Values.tls.enabled }}
- { name: KVCTL_CACERT, value: /etc/kvorum/admin/ca.crt }
- { name: KVCTL_CERT, value: /etc/kvorum/admin/tls.crt }
- { name: KVCTL_KEY_FILE, value: /etc/kvorum/admin/tls.key }
{{- end }}
{{- end }}

{{/* Takes the names of a volume and of its Secret. Only the pod's group may read the files. */}}
{{- define "kvorum.secretVolume" -}}
- { name: {{ first . }}, secret: { secretName: {{ last . | quote }}, defaultMode: 288 } }
{{- end }}

{{/* Takes the root, the hook's events and its weight. The Job stays until the next one, for its log. */}}
{{- define "kvorum.hook" -}}
labels: {{- include "kvorum.labels" (first .) | nindent 2 }}
annotations:
  helm.sh/hook: {{ index . 1 }}
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation
  helm.sh/hook-output-log-policy: hook-failed
{{- end }}
