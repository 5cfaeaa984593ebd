{{- $labels := merge (include "bftkit.labels" . | fromYaml) .Values.prometheusOperator.labels }}
{{- $metadata := dict "name" (print .Values.cluster "-monitoring") "namespace" .Values.namespace "labels" $labels }}
{{- if .Values.prometheusOperator.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- toYaml $metadata | nindent 2 }}
spec: {{- toYaml .Values.alertRules | nindent 2 }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "bftkit.labels" . | nindent 6 }}
  # Members, observers and gateways have this port.
  podMetricsEndpoints:
    - port: metrics
      interval: 5s
      # The rules identify a node by `instance`, but pod addresses change.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- else }}
apiVersion: v1
kind: ConfigMap
metadata: {{- toYaml $metadata | nindent 2 }}
data:
  bftkit-alerts.yml: | {{- toYaml .Values.alertRules | nindent 4 }}
{{- end }}
