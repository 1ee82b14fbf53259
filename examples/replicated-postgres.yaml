# A PostgreSQL that survives the loss of its machine. docs/replicated-volumes.md lists what the cluster needs.
#
#   kubectl apply -f examples/replicated-postgres.yaml
#   kubectl create secret generic postgres --from-literal=password="$(openssl rand -hex 16)"
#   coracle volume ls
#
# The pod starts when the Secret exists. Clients connect to postgres:5432, and must reconnect after a failover.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  selector:
    app: postgres
  ports:
    - name: postgresql
      port: 5432
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
spec:
  serviceName: postgres
  selector:
    matchLabels:
      app: postgres
  template:
    metadata:
      labels:
        app: postgres
    spec:
      containers:
        - name: postgres
          image: postgres:18
          env:
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef: {name: postgres, key: password}
          ports:
            - containerPort: 5432
          readinessProbe:
            exec:
              command: [pg_isready, --host=127.0.0.1, --username=postgres]
            periodSeconds: 2
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: replicated
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 5Gi
