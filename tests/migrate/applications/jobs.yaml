# Each run adds a row with the name of its Job.
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 2
          containers:
            - name: psql
              image: postgres:test
              command: [sh, -c, "until psql -h db -c \"INSERT INTO runs VALUES ('$JOB')\"; do sleep 2; done"]
              env:
                - {name: JOB, valueFrom: {fieldRef: {fieldPath: "metadata.labels['job-name']"}}}
                - {name: PGCONNECT_TIMEOUT, value: "5"}
              envFrom: [{secretRef: {name: db}}]
