apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {POSTGRES_PASSWORD: secret, PGPASSWORD: secret}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      nodeSelector: {database: here}
      containers:
        - name: postgres
          image: postgres:test
          env: [{name: PGDATA, value: /volume/data}]
          envFrom: [{secretRef: {name: db}}]
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 5, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /volume}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {type: NodePort, selector: {app: db}, ports: [{port: 5432, nodePort: 30432}]}
---
# On port 8081 of each host: /start changes with the container, /scratch with the emptyDir, and /cgi-bin/get?URL sends a request from the pod.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: probe}
spec:
  selector: {matchLabels: {app: probe}}
  template:
    metadata: {labels: {app: probe}}
    spec:
      containers:
        - name: probe
          image: rancher/mirrored-library-busybox:1.37.0
          workingDir: /www
          command:
            - sh
            - -ec
            - |
              cat /proc/sys/kernel/random/uuid >start
              [ -e scratch ] || cp start scratch
              mkdir -p cgi-bin
              printf '#!/bin/sh\necho\ntimeout 5 wget -qO- "$QUERY_STRING" 2>&1\n' >cgi-bin/get
              chmod +x cgi-bin/get
              trap exit TERM
              httpd -f -p 8081 &
              wait
          ports: [{containerPort: 8081, hostPort: 8081}]
          volumeMounts: [{name: www, mountPath: /www}]
      volumes: [{name: www, emptyDir: {}}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: reader}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: reader, namespace: shop}]
---
apiVersion: v1
kind: Secret
metadata: {name: reader, annotations: {kubernetes.io/service-account.name: reader}}
type: kubernetes.io/service-account-token
