apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: perdure-metadata-backup
  labels: { app.kubernetes.io/name: perdure-metadata-backup }
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 1Gi }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: perdure-metadata-backup
  labels: { app.kubernetes.io/name: perdure-metadata-backup }
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      activeDeadlineSeconds: 120
      backoffLimit: 1
      template:
        metadata:
          labels:
            app.kubernetes.io/name: perdure-metadata-backup
            perdure-admin: allowed
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: perdure:0.14.0
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: { drop: [ALL] }
              env:
                - { name: PERDURE_ADMIN_URL, value: "http://perdure-admin:9070" }
                - name: PERDURE_AUTH_TOKEN
                  valueFrom:
                    secretKeyRef: { name: perdure-metadata-backup, key: token, optional: true }
              # Backups older than a day can't be restored, because leaders will have changed since then.
              command: [sh, -ec]
              args:
                - |
                  copy="/backup/metadata-$(date +%s)"
                  # Some network plugins let a new pod connect only after a few seconds.
                  for seconds in 2 5 10 20; do
                    perdure metadata backup "$copy" && break
                    sleep "$seconds"
                  done
                  if [ ! -e "$copy" ] && [ -z "$PERDURE_AUTH_TOKEN" ]; then
                    echo 'This job has no API key. To create one, run:'
                    echo '  key=$(kubectl exec perdure-0 -- perdure auth create metadata-backup --right own) &&'
                    echo '    kubectl create secret generic perdure-metadata-backup --from-literal=token="$key"'
                  fi
                  test -e "$copy"
                  find /backup -name 'metadata-*' -mmin +1440 -delete
              resources:
                requests: { cpu: 50m, memory: 128Mi }
                limits: { memory: 256Mi }
              volumeMounts:
                - { name: backup, mountPath: /backup }
          volumes:
            - name: backup
              persistentVolumeClaim: { claimName: perdure-metadata-backup }
