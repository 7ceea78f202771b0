# Restores the continuous backup into a temporary directory every day. The job fails if the backup
# is damaged or has stopped. It has its own pod, because an OOM kill would take a member with it.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcd-backup-verify
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 7200
      backoffLimit: 2
      # Exit code 1 means that the backup is broken. Only other failures are worth another attempt.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {operator: In, values: [1]}
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65534
            fsGroup: 65534
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: verify
              image: registry.example.com/oxetcd/etcd:3.7.5-oxetcd.0.2.0
              # For an encrypted backup, mount its keys, and add --identity-file and --auth-key-file.
              command:
                - etcdctl
                - backup
                - verify
                - s3://my-bucket/etcd
                - --max-age=5m
                - --temp-dir=/scratch
              envFrom:
                - secretRef: {name: s3-credentials}
              # It needs about as much memory as a member, and disk space for twice the database.
              resources:
                requests: {cpu: 100m, memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: scratch, mountPath: /scratch}
          volumes:
            - {name: scratch, emptyDir: {}}
