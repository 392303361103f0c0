{{- $name := include "kvorum.name" . }}
{{- if and .Values.replicas (lt (int .Values.replicas) (int .Values.initialNodes)) }}
{{- fail "replicas is below initialNodes, so the cluster would never form: raise it, or set initialNodes to 1" }}
{{- end }}
{{- $installed := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) | int }}
{{- if and .Values.replicas (lt (add1 .Values.replicas) $installed) }}
{{- fail (printf "lowering replicas from %d stops several pods at once: lower it by one in each upgrade" $installed) }}
{{- end }}
{{- $secrets := dict "key" (.Values.clusterKey.existingSecret | default (printf "%s-cluster-key" $name)) }}
{{- if .Values.tls.enabled }}
{{- $_ := set $secrets "tls" (.Values.tls.existingSecret | default (printf "%s-tls" $name)) }}
{{- $_ := set $secrets "admin" (include "kvorum.adminSecret" .) }}
{{- end }}
{{- with .Values.encryption.existingSecret }}{{ $_ := set $secrets "encryption" . }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # No pod becomes ready alone.
  podManagementPolicy: Parallel
  # With parallel pods, Kubernetes' rolling update stops one while another is down. update.yaml replaces them instead.
  updateStrategy:
    type: OnDelete
    # Removes the default from a StatefulSet that had a rolling update.
    rollingUpdate: null
  selector:
    matchLabels: {{- include "kvorum.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "kvorum.selector" . | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/config" (sha256sum .Values.config)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "kvorum.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: {{ quote .Values.priorityClassName }}
      {{- with .Values.runtimeClassName }}
      runtimeClassName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        {{- $rules := dict "kubernetes.io/hostname" .Values.spread.hosts }}
        {{- range $key, $rule := set $rules "topology.kubernetes.io/zone" .Values.spread.zones }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $rule }}
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{- include "kvorum.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: kvd
          {{- include "kvorum.container" . | nindent 10 }}
          # A pod keeps its first configuration, so that a wrong one cannot reach a container that merely restarts.
          command:
            - sh
            - -c
            - test -e /tmp/kvd.toml || cat /etc/kvorum/config/kvd.toml >/tmp/kvd.toml && exec kvd --config /tmp/kvd.toml
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # Empty unless Kubernetes copies this label from the machine to the pod.
            - name: KV__NODE__ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - { name: KV__CLUSTER__PEERS, value: {{ include "kvorum.initialNodes" (list . 7201) | quote }} }
            - { name: KV__CLUSTER__KEY_FILE, value: /etc/kvorum/key/cluster.key }
            - { name: KV__NODE__ADVERTISE_PEER, value: "$(POD_NAME).{{ include "kvorum.domain" . }}:7201" }
            - { name: KV__NODE__DATA, value: /var/lib/kvorum/data }
            - { name: KV__NODE__LISTEN_CLIENT, value: "0.0.0.0:7101" }
            - { name: KV__NODE__LISTEN_PEER, value: "0.0.0.0:7201" }
            - { name: KV__NODE__LISTEN_ADMIN, value: "0.0.0.0:7301" }
            - { name: KV__NODE__LISTEN_HTTP, value: "0.0.0.0:7401" }
            {{- if .Values.redis.enabled }}
            - { name: KV__NODE__LISTEN_REDIS, value: "0.0.0.0:6379" }
            {{- end }}
            {{- if .Values.tls.enabled }}
            - { name: KV__TLS__CERT_FILE, value: /etc/kvorum/tls/tls.crt }
            - { name: KV__TLS__KEY_FILE, value: /etc/kvorum/tls/tls.key }
            - { name: KV__TLS__CA_FILE, value: /etc/kvorum/tls/ca.crt }
            {{- else }}
            - { name: KV__NODE__INSECURE, value: "true" }
            - { name: KV__HTTP__HOSTS, value: {{ include "kvorum.serviceNames" . | quote }} }
            {{- end }}
            {{- if .Values.encryption.existingSecret }}
            - { name: KV__ENCRYPTION__KEY_FILE, value: /etc/kvorum/encryption/storage.key }
            {{- end }}
            {{- include "kvorum.kvctlEnv" . | nindent 12 }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: client, containerPort: 7101 }
            - { name: peer, containerPort: 7201 }
            - { name: admin, containerPort: 7301 }
            - { name: http, containerPort: 7401 }
          # The admin port answers only once the node has found its cluster and opened its data. This allows an hour.
          startupProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: { path: /healthz, port: admin }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            # `replicated` keeps the disruption budget closed while a pod with a new volume lacks its replicas.
            httpGet:
              path: /readyz?replicated=true&mode={{ dig "readiness" "mode" "cp" .Values.AsMap }}
              port: admin
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/kvorum }
            - { name: tmp, mountPath: /tmp }
            {{- range append (keys $secrets | sortAlpha) "config" }}
            - { name: {{ . }}, mountPath: /etc/kvorum/{{ . }}, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        - { name: config, configMap: { name: {{ $name }} } }
        {{- range $volume, $secret := $secrets }}
        {{- include "kvorum.secretVolume" (list $volume $secret) | nindent 8 }}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote .Values.storage.size }} }
