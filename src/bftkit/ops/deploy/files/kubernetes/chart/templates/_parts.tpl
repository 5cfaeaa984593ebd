{{- define "bftkit.container" -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "bftkit.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ quote .size }}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "bftkit.role" -}}
matchLabels: {app.kubernetes.io/name: bftkit, app.kubernetes.io/component: {{ . }}}
{{- end }}
