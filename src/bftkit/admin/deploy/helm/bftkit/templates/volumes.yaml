{{- /* For each member, the record of its first volume, and a service account that may write only that record. */}}
{{- range $name, $record := .Values.volumeRecords }}
{{- $labels := include "bftkit.labels" $ | fromYaml }}
{{- $metadata := dict "name" $record "namespace" $.Values.namespace "labels" $labels | toYaml | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- $metadata }}
  annotations: {helm.sh/resource-policy: keep}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $record }}], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $record }}}
subjects:
  - {kind: ServiceAccount, name: {{ $record }}, namespace: {{ quote $.Values.namespace }}}
{{- end }}
