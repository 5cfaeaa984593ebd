{{- if not .Values.members }}
{{- fail "there are no members: pass the values that `bftkit cluster new --kubernetes` writes" }}
{{- end }}
{{- /* A default image would be pulled from a public registry, and be given the keys. */}}
{{- if not (and (kindIs "string" .Values.image) .Values.image) }}
{{- fail "name your image in one string: --set image=REGISTRY/NAME:TAG" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Values.cluster }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # No member is ready before it has found the others.
  publishNotReadyAddresses: true
  selector:
    {{- include "bftkit.labels" . | nindent 4 }}
    bftkit/runs: node
  ports:
    - {name: peers, port: 27100}
    - {name: clients, port: 27101}
    - {name: metrics, port: 27102}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .Values.cluster }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
spec:
  # maxUnavailable would ignore a StatefulSet while it has no pod.
  minAvailable: {{ sub (len .Values.members) .Values.faults }}
  selector: {{- include "bftkit.members" . | nindent 4 }}
