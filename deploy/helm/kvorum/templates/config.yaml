apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvorum.name" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
data:
  kvd.toml: {{ toJson .Values.config }}
