apiVersion: batch/v1
kind: CronJob
metadata:
  name: report
spec:
  # Change `--cron` and `--timezone` together with these.
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  jobTemplate:
    spec:
      template:
        metadata:
          labels:
            # Not the label of the application: its Service would list this pod, which has no agent, and no cluster could form.
            app.kubernetes.io/name: report
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: report
              image: report
              imagePullPolicy: IfNotPresent
              # Kubernetes may start a job twice, so `--cron` has the same schedule.
              # Without `--retry-failed`, the retry of a failed job would do nothing, and fail too.
              # Without `--wait`, jobs would pile up while there is no cluster, and none would fail.
              # With `--json`, the log of a skipped run has the event `already_ran`, with the last run.
              command: [leasehold, run, report, --cron, "0 2 * * *", --timezone, Etc/UTC, --retry-failed, --wait, 5m, --json, --]
              # Your command.
              args: [report]
              env:
                - { name: LEASEHOLD_CONNECT, value: "app-agents:7100" }
                - name: POD_NAMESPACE
                  valueFrom:
                    fieldRef: { fieldPath: metadata.namespace }
                - { name: LEASEHOLD_CLUSTER_NAME, value: app.$(POD_NAMESPACE) }
                - { name: LEASEHOLD_SECRET_FILE, value: /etc/leasehold/secret }
              # Without a request, a busy node can starve the renewals of the lease.
              resources:
                requests: { cpu: 100m, memory: 128Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - { name: secret, mountPath: /etc/leasehold, readOnly: true }
          volumes:
            - name: secret
              secret:
                secretName: app-leasehold
                defaultMode: 0440
