{{- define "bftkit.labels" -}}
app.kubernetes.io/name: bftkit
app.kubernetes.io/instance: {{ quote .Values.cluster }}
{{- end }}

{{- define "bftkit.members" -}}
matchLabels:
  {{- include "bftkit.labels" . | nindent 2 }}
  app.kubernetes.io/component: member
{{- end }}

{{/* Settings shared by all pods. */}}
{{- define "bftkit.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: {{ int .Values.user }}
  runAsGroup: {{ int .Values.user }}
  fsGroup: {{ int .Values.user }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{ toYaml (pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName") }}
{{- end }}

{{/* Settings shared by all containers. */}}
{{- define "bftkit.container" -}}
image: {{ quote .Values.image }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The volume of a secret. Root owns its files, and the pod's group may read them: 288 is 0440. */}}
{{- define "bftkit.secret" -}}
secret: {secretName: {{ quote . }}, defaultMode: 288}
{{- end }}

{{- define "bftkit.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ quote .size }}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* A secret has no directories. A member's data directory is named after it, so that its replacement can use the same volume. */}}
{{- define "bftkit.env.member" -}}
BFTKIT_NODE__DATA: /data/{{ . }}
BFTKIT_KEYS__CONSENSUS: consensus.key
BFTKIT_KEYS__TLS_KEY: certificate.key
BFTKIT_KEYS__TLS_CERTIFICATE: certificate.pem
BFTKIT_METRICS__ADDRESS: 0.0.0.0:27102
{{- end }}

{{- define "bftkit.env.observer" -}}
BFTKIT_OBSERVER__DATA: /data/{{ . }}/observer
BFTKIT_OBSERVER__SIGNING_KEY: consensus.key
BFTKIT_OBSERVER__CERTIFICATES: /node
BFTKIT_METRICS__ADDRESS: 0.0.0.0:27102
{{- end }}
