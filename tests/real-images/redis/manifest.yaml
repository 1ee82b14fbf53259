apiVersion: v1
kind: ConfigMap
metadata: {name: redis}
data:
  redis.conf: |
    appendonly yes
---
apiVersion: v1
kind: Secret
metadata: {name: redis}
stringData: {password: only-for-this-test}
---
apiVersion: v1
kind: Service
metadata: {name: redis}
spec:
  selector: {app: redis}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis}
spec:
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      securityContext: {runAsNonRoot: true, fsGroup: 1001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: redis
          image: imported.test/redis:1
          imagePullPolicy: Never
          args: [/etc/redis.conf, --requirepass, $(REDISCLI_AUTH)]
          env: [{name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: redis, key: password}}}]
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          readinessProbe: {exec: {command: [sh, -c, 'test "`redis-cli ping`" = PONG']}, periodSeconds: 2, timeoutSeconds: 30}
          volumeMounts: [{name: config, mountPath: /etc/redis.conf, subPath: redis.conf}]
      volumes: [{name: config, configMap: {name: redis}}]
