{{- /* A StatefulSet for each node: with one template for all, each machine would get the secrets of all members. */}}
{{- if hasKey .Values.node.env "BFTKIT_NODE__DATA" }}
{{- fail "node.env must not set BFTKIT_NODE__DATA: a member's log belongs in the directory that it is bound to" }}
{{- end }}
{{- range $role, $nodes := dict "member" .Values.members "observer" .Values.observers }}
{{- range $set, $name := $nodes }}
{{- $secret := printf "%s-node-%s" $.Values.cluster $name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $set }}
  namespace: {{ quote $.Values.namespace }}
  labels: {{- include "bftkit.labels" $ | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ quote $.Values.cluster }}
  podManagementPolicy: Parallel
  # An upgrade must not restart all members at once: restart.sh evicts one after the other.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {bftkit/set: {{ $set }}}
  template:
    metadata:
      labels:
        {{- include "bftkit.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $role }}
        bftkit/set: {{ $set }}
        bftkit/runs: node
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "27102"}
    spec:
      {{- include "bftkit.pod" $ | nindent 6 }}
      {{- if eq $role "member" }}
      {{- with $.Values.node.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote . }}
              labelSelector: {{- include "bftkit.members" $ | nindent 16 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{- include "bftkit.members" $ | nindent 12 }}
      {{- $record := get $.Values.volumeRecords $name | required "the values lack a member's volume record" }}
      serviceAccountName: {{ $record }}
      # Only this container gets the account's token.
      initContainers:
        - name: bind-volume
          {{- include "bftkit.container" $ | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              [ "$POD" = {{ $set }}-0 ] || exit 0
              exec python -m bftkit.admin.deploy.bind_volume /data/{{ $name }} /account \
                /api/v1/namespaces/{{ $.Values.namespace }}/configmaps/{{ $record }}
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          resources: {{- toYaml $.Values.node.resources | nindent 12 }}
          volumeMounts:
            - {name: account, mountPath: /account, readOnly: true}
            - {name: data, mountPath: /data}
      {{- end }}
      containers:
        - name: node
          {{- include "bftkit.container" $ | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              [ "$POD" = {{ $set }}-0 ] || { echo "only {{ $set }}-0 may run {{ $name }}: do not scale its StatefulSet" >&2; exit 2; }
              {{- if eq $role "member" }}
              [ -f /data/{{ $name }}/volume ] || export BFTKIT_NODE__HAS_RUN=true
              {{- end }}
              exec bftkit node run /node
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- range $key, $value := mergeOverwrite (include (print "bftkit.env." $role) $name | fromYaml) $.Values.node.env }}
            - name: {{ quote $key }}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
            {{- if eq $role "member" }}
            # Stored in the secret, so that it survives the loss of the namespace and its volume records.
            - name: BFTKIT_NODE__HAS_RUN
              valueFrom:
                secretKeyRef: {name: {{ $secret }}, key: has-run}
            {{- end }}
          ports:
            {{- if eq $role "member" }}
            - {name: peers, containerPort: 27100}
            {{- end }}
            - {name: clients, containerPort: 27101}
            - {name: metrics, containerPort: 27102}
          # Avoid /livez: it fails for a frozen node, which must stay up for inspection.
          startupProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: {{ div $.Values.node.startSeconds 2 | max 1 }}
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: {{ div $.Values.node.blockedSeconds 10 | max 1 }}
          # A member is ready once it has caught up and votes, so the disruption budget counts votes.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml $.Values.node.resources | nindent 12 }}
          volumeMounts:
            - {name: node, mountPath: /node, readOnly: true}
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: node, {{ include "bftkit.secret" $secret }}}
        - {name: tmp, emptyDir: {}}
        {{- if eq $role "member" }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "bftkit.claim" $.Values.node.storage | nindent 8 }}
{{- end }}
{{- end }}
