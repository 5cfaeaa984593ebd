{{- if .Values.backup.operatorSecret }}
{{- $name := print .Values.cluster "-backup" }}
{{- if lt (int .Values.backup.keep) 1 }}
{{- fail "backup.keep must be at least 1" }}
{{- end }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{- include "bftkit.claim" .Values.backup.storage | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  namespace: {{ quote .Values.namespace }}
  labels: {{- include "bftkit.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int .Values.backup.deadlineSeconds }}
      template:
        metadata:
          labels:
            {{- include "bftkit.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "bftkit.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "bftkit.container" . | nindent 14 }}
              # A killed job leaves a temporary file. Old backups are removed only when the new one is verified.
              command:
                - sh
                - -ec
                - |
                  rm -rf /backups/*.temporary
                  bftkit snapshot save "/backups/`date -u +%Y%m%dT%H%M%SZ`.backup" --cluster /cluster
                  ls -r /backups/*.backup | tail -n +{{ add1 .Values.backup.keep }} | xargs rm -f
              resources: {{- toYaml .Values.backup.resources | nindent 16 }}
              volumeMounts:
                - {name: client, mountPath: /cluster/client, readOnly: true}
                - {name: operator, mountPath: /cluster/operator, readOnly: true}
                - {name: backups, mountPath: /backups}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: client, {{ include "bftkit.secret" $name }}}
            - {name: operator, {{ include "bftkit.secret" .Values.backup.operatorSecret }}}
            - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}}}
            - {name: tmp, emptyDir: {}}
{{- end }}
