apiVersion: v1
kind: Secret
metadata: {name: postgresql}
stringData: {password: only-for-this-test}
---
apiVersion: v1
kind: Service
metadata: {name: postgresql}
spec:
  clusterIP: None
  selector: {app: postgresql}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgresql}
spec:
  selector: {matchLabels: {app: postgresql}}
  template:
    metadata: {labels: {app: postgresql}}
    spec:
      securityContext:
        runAsNonRoot: true
        fsGroup: 999
        # With Always, the second start would make the data folder group-writable, which PostgreSQL refuses.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: initdb
          image: imported.test/postgresql:1
          imagePullPolicy: Never
          command:
            - sh
            - -ec
            - |
              [ ! -e $PGDATA/PG_VERSION ] || exit 0
              initdb --no-sync --auth scram-sha-256 --pwfile /run/secrets/postgresql/password
              echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
          securityContext: &restricted
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/postgresql/data}
            - {name: password, mountPath: /run/secrets/postgresql}
            - {name: socket, mountPath: /var/run/postgresql}
            - {name: shm, mountPath: /dev/shm}
      containers:
        - name: postgresql
          image: imported.test/postgresql:1
          imagePullPolicy: Never
          args: [postgres, -c, "listen_addresses=*", -c, logging_collector=on]
          env: [{name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgresql, key: password}}}]
          securityContext: *restricted
          readinessProbe: {exec: {command: [pg_isready]}, periodSeconds: 2, timeoutSeconds: 30}
          volumeMounts: *mounts
      volumes:
        - {name: password, secret: {secretName: postgresql, defaultMode: 0440}}
        - {name: socket, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
  serviceName: postgresql
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
