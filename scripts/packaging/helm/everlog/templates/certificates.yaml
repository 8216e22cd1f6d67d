{{- /*
A CA and a certificate for each port that has no Secret of the user's. No pod mounts the key of a CA.
An upgrade keeps the CA. It keeps the certificate too, unless that was deleted or its names have changed.
*/}}
{{- $name := include "everlog.name" . }}
{{- $pods := print "*." (include "everlog.peerDomain" .) }}
{{- $service := print $name "." .Release.Namespace }}
{{- $api := list $name $service (print $service ".svc") (print $service ".svc.cluster.local") $pods "localhost" }}
{{- range $port, $hosts := dict "api" (concat $api .Values.tls.hosts) "peer" (list "everlog-peer" $pods) }}
{{- if not (get $.Values.tls (print $port "Secret")) }}
{{- $prefix := print $name "-" $port }}

{{- $ca := "" }}
{{- with (lookup "v1" "Secret" $.Release.Namespace (print $prefix "-ca")).data }}
  {{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
  {{- $ca = genCA (print $prefix "-ca") 3650 }}
{{- end }}

{{- $inputs := list $ca.Cert $hosts $.Values.tls.days | toJson | sha256sum }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace (print $prefix "-tls") }}
{{- $data := $existing.data }}
{{- if ne $inputs (dig "metadata" "annotations" "checksum/inputs" "" $existing) }}
  {{- $new := genSignedCert $prefix nil $hosts (int $.Values.tls.days) $ca }}
  {{- $data = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $prefix }}-ca
  {{- include "everlog.metadata" $ | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $prefix }}-tls
  {{- include "everlog.metadata" $ | nindent 2 }}
  annotations:
    checksum/inputs: {{ quote $inputs }}
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
