# Gives each pod its stable name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvorum.name" . }}-nodes
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector: {{- include "kvorum.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 7101 }
    - { name: peer, port: 7201 }
    - { name: gossip, port: 7201, protocol: UDP }
    - { name: admin, port: 7301 }
---
# Leads clients to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvorum.name" . }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  selector: {{- include "kvorum.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 7101 }
    - { name: http, port: 7401 }
    {{- if .Values.redis.enabled }}
    - { name: redis, port: 6379 }
    {{- end }}
