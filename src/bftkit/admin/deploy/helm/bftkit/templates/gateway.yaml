{{- if .Values.gateway.enabled }}
{{- $name := print .Values.cluster "-gateway" }}
{{- $full := print $name "." .Values.namespace }}
{{- $tls := .Values.gateway.tlsSecret }}
{{- $scheme := empty $tls | ternary "HTTP" "HTTPS" }}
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
    - {name: {{ lower $scheme }}, port: 8080}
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
    spec:
      {{- include "bftkit.pod" . | nindent 6 }}
      containers:
        - name: gateway
          {{- include "bftkit.container" . | nindent 10 }}
          command: [bftkit, gateway, --cluster=/client, "--listen=0.0.0.0:8080", "--metrics-listen=0.0.0.0:27102"]
          args:
            {{- range concat (list $name $full (print $full ".svc") (print $full ".svc.cluster.local")) .Values.gateway.hosts }}
            - {{ print "--host=" . | quote }}
            {{- end }}
            {{- if $tls }}
            - --certificate=/tls/tls.crt
            - --key=/tls/tls.key
            {{- end }}
            {{- range .Values.gateway.arguments }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: web, containerPort: 8080}
            - {name: metrics, containerPort: 27102}
          livenessProbe:
            httpGet: {path: /livez, port: web, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 12
          readinessProbe:
            httpGet: {path: /readyz, port: web, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - {name: client, mountPath: /client, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: client, {{ include "bftkit.secret" $name }}}
        - {name: tmp, emptyDir: {}}
        {{- if $tls }}
        - {name: tls, {{ include "bftkit.secret" $tls }}}
        {{- end }}
{{- end }}
