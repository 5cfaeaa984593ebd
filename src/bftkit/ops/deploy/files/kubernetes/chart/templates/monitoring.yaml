{{- if .Values.prometheusOperator.enabled }}
{{- $metadata := dict "name" "bftkit" "labels" .Values.prometheusOperator.labels }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- toYaml $metadata | nindent 2 }}
spec: {{- .Files.Get "alerts.json" | fromJson | toYaml | nindent 2 }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: bftkit}
  podMetricsEndpoints:
    - port: monitor
      interval: 15s
      # The alerts expect this job, and identify a node by `instance`, but the addresses of pods change.
      relabelings:
        - {targetLabel: job, replacement: bftkit}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_label_bftkit_node]}
{{- end }}
