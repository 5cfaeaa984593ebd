{{- range $role, $count := dict "validator" .Values.maxUnavailable "full-node" 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: bftkit-{{ $role }}s}
spec:
  maxUnavailable: {{ int $count }}
  # Without a quorum, no node is ready. The update that repairs the chain must still be able to replace them.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {{- include "bftkit.role" $role | nindent 4 }}
---
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: bftkit}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: bftkit}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 26656}, {port: 26657}, {port: 26659}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: bftkit}
    {{- /* A rule with an empty `from` would admit everyone. */}}
    {{- range $group, $port := dict "peers" 26656 "clients" 26657 "monitoring" 26659 }}
    {{- with get $.Values.allow $group }}
    - ports: [{port: {{ $port }}}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- end }}
