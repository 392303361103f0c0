{{- /* Generated once, and kept like the volumes when the release is uninstalled. */ -}}
{{- $name := include "kvorum.name" . }}
{{- $secrets := dict }}

{{- if not .Values.clusterKey.existingSecret }}
{{- $found := lookup "v1" "Secret" .Release.Namespace (printf "%s-cluster-key" $name) }}
{{- $_ := set $secrets "cluster-key" ($found.data | default (dict "cluster.key" (randBytes 32 | sha256sum | b64enc))) }}
{{- end }}

{{- if ne (empty .Values.tls.existingSecret) (empty .Values.tls.existingAdminSecret) }}
{{- fail "tls.existingSecret and tls.existingAdminSecret belong together: give both or neither" }}
{{- else if and .Values.tls.existingSecret (not .Values.tls.enabled) }}
{{- fail "tls.existingSecret has no use without TLS: remove it, or set tls.enabled" }}
{{- else if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $tls := (lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" $name)).data }}
{{- $admin := (lookup "v1" "Secret" .Release.Namespace (printf "%s-admin" $name)).data }}
{{- if and $tls $admin }}
{{- $_ := set (set $secrets "tls" $tls) "admin" $admin }}
{{- else }}
{{- $days := 1825 }}
{{- $ca := genCA (printf "Kvorum CA %s" $name) $days }}
{{- $hosts := printf "*.%s,localhost,%s" (include "kvorum.domain" .) (include "kvorum.serviceNames" .) }}
{{- $node := genSignedCert "node" (list "127.0.0.1") (splitList "," $hosts | compact) $days $ca }}
{{- range $suffix, $it := dict "tls" $node "admin" (genSignedCert "admin" nil nil $days $ca) }}
{{- $data := dict "tls.crt" (b64enc $it.Cert) "tls.key" (b64enc $it.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- $_ := set $secrets $suffix $data }}
{{- end }}
{{- end }}
{{- end }}

{{- range $suffix, $data := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-{{ $suffix }}
  labels: {{- include "kvorum.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data: {{- toYaml $data | nindent 2 }}
{{- end }}
