# The news reader Miniflux with its PostgreSQL database, a nightly database dump, and an address for the browser.
# Every pod meets the Pod Security level `restricted`.
#
#   kubectl apply -f examples/miniflux.yaml
#   kubectl -n news create secret generic passwords \
#     --from-literal=database="$(openssl rand -hex 16)" --from-literal=admin="$(openssl rand -hex 16)"
#
# The pods start when the Secret exists. Open http://ADDRESS-OF-A-NODE:8080/, and sign in as `admin` with this password:
#
#   kubectl -n news get secret passwords -o go-template='{{.data.admin | base64decode}}{{"\n"}}'
#
# Dumps are kept for 14 days. To list them and restore one:
#
#   kubectl -n news exec db-0 -- ls /backups
#   kubectl -n news exec db-0 -- pg_restore -U miniflux -d miniflux --clean --if-exists /backups/2027-01-31.dump
#
# The database and its dumps are in local-path volumes on the same node, so also copy the dumps to another machine.
# To remove the example with all its data:
#
#   kubectl delete namespace news
apiVersion: v1
kind: Namespace
metadata:
  name: news
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: Service
metadata:
  name: db
  namespace: news
spec:
  clusterIP: None
  selector:
    app: db
  ports:
    - name: postgresql
      port: 5432
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  namespace: news
spec:
  serviceName: db
  selector:
    matchLabels:
      app: db
  template:
    metadata:
      labels:
        app: db
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: postgres
          image: postgres:17
          env:
            - name: POSTGRES_USER
              value: miniflux
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: passwords
                  key: database
            - name: PGDATA
              value: /var/lib/postgresql/data/pgdata
          ports:
            - name: postgresql
              containerPort: 5432
          readinessProbe:
            exec:
              command: [pg_isready, --host=127.0.0.1, --username=miniflux]
            periodSeconds: 5
          resources:
            requests:
              cpu: 50m
              memory: 128Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql/data
            - name: backups
              mountPath: /backups
      volumes:
        - name: backups
          persistentVolumeClaim:
            claimName: backups
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 5Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: backups
  namespace: news
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 5Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
  namespace: news
spec:
  schedule: "30 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 3600
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 999
            runAsGroup: 999
            fsGroup: 999
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: pg-dump
              image: postgres:17
              command:
                - sh
                - -ec
                - |
                  file=/backups/$(date +%F).dump
                  pg_dump --format=custom --file="$file.part"
                  mv "$file.part" "$file"
                  find /backups -name '*.dump*' -mtime +14 -exec rm {} +
              env:
                - name: PGHOST
                  value: db
                - name: PGUSER
                  value: miniflux
                - name: PGPASSWORD
                  valueFrom:
                    secretKeyRef:
                      name: passwords
                      key: database
              resources:
                requests:
                  cpu: 50m
                  memory: 32Mi
                limits:
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: backups
                  mountPath: /backups
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: backups
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: miniflux
  namespace: news
spec:
  selector:
    matchLabels:
      app: miniflux
  template:
    metadata:
      labels:
        app: miniflux
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: miniflux
          image: miniflux/miniflux:2.3.6
          env:
            - name: DATABASE_URL
              value: host=db user=miniflux dbname=miniflux sslmode=disable
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef:
                  name: passwords
                  key: database
            - name: RUN_MIGRATIONS
              value: "1"
            - name: CREATE_ADMIN
              value: "1"
            - name: ADMIN_USERNAME
              value: admin
            - name: ADMIN_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: passwords
                  key: admin
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthcheck
              port: http
            periodSeconds: 5
          resources:
            requests:
              cpu: 20m
              memory: 32Mi
            limits:
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
---
apiVersion: v1
kind: Service
metadata:
  name: miniflux
  namespace: news
spec:
  type: LoadBalancer
  selector:
    app: miniflux
  ports:
    - name: http
      port: 8080 # The ingress proxy has port 80 while any Ingress exists.
      targetPort: http
