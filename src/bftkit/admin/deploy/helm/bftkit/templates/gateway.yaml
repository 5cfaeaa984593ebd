{{- if .Values.gateway.enabled }}
{{- $name := print .Values.cluster "-gateway" }}
{{- $full := print $name "." .Values.namespace }}
{{- $tls := .Values.gateway.tlsSecret }}
{{- $nginx := .Files.Get "nginx.conf" }}
{{- if not $tls }}
{{- $nginx = regexReplaceAll "(?m)^ *ssl_.*\n" ($nginx | replace " ssl " " ") "" }}
{{- end }}
{{- range .Values.gateway.trustedNetworks }}
{{- $nginx = $nginx | replace "# Addresses without limits" (print . " 1;\n        # Addresses without limits") }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
data:
  nginx.conf: {{ quote $nginx }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "bftkit.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - {name: {{ empty $tls | ternary "http" "https" }}, port: 8080, targetPort: web}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.gateway.replicas }}
  selector:
    matchLabels:
      {{- include "bftkit.labels" . | nindent 6 }}
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        {{- include "bftkit.labels" . | nindent 8 }}
        app.kubernetes.io/component: gateway
      annotations:
        checksum/nginx: {{ sha256sum $nginx | quote }}
    spec:
      {{- include "bftkit.pod" . | nindent 6 }}
      # Both containers serve for 5 s more, until the service has dropped the pod. The gateway then ends its streams and
      # answers its calls, within twice its timeout. nginx exits once it has delivered the answers, within 30 s.
      terminationGracePeriodSeconds: 45
      containers:
        - name: gateway
          {{- include "bftkit.container" . | nindent 10 }}
          command: [bftkit, gateway, --cluster=/client, "--listen=127.0.0.1:8080", --require-token, "--metrics-listen=0.0.0.0:27102"]
          args:
            {{- range concat (list $name $full (print $full ".svc") (print $full ".svc.cluster.local")) .Values.gateway.hosts }}
            - {{ print "--host=" . | quote }}
            {{- end }}
            {{- range .Values.gateway.arguments }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 27102}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 12
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop: {exec: {command: [sleep, "5"]}}
          resources: {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - {name: client, mountPath: /client, readOnly: true}
            - {name: tmp, mountPath: /tmp}
        - name: nginx
          {{- include "bftkit.container" . | nindent 10 }}
          # SIGTERM would make nginx drop the calls in flight, and SIGQUIT lets it finish them.
          command:
            - sh
            - -c
            - |
              trap 'kill -QUIT $!; wait $!; exit $?' TERM
              nginx -c /config/nginx.conf -g 'daemon off; pid /var/lib/nginx/pid;' &
              wait $!
          ports:
            - {name: web, containerPort: 8443}
          readinessProbe:
            tcpSocket: {port: web}
            periodSeconds: 5
          lifecycle:
            preStop: {exec: {command: [sleep, "5"]}}
          resources: {{- toYaml .Values.gateway.proxyResources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: nginx, mountPath: /var/lib/nginx}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/nginx/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: client, {{ include "bftkit.secret" $name }}}
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: nginx, emptyDir: {}}
        {{- if $tls }}
        - {name: tls, {{ include "bftkit.secret" $tls }}}
        {{- end }}
{{- end }}
