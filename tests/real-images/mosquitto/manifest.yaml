apiVersion: v1
kind: ConfigMap
metadata: {name: mosquitto}
data:
  mosquitto.conf: |
    listener 1883
    allow_anonymous true
    persistence true
    persistence_location /mosquitto/data/
    autosave_interval 1
    log_dest stderr
    log_dest file /mosquitto/log/mosquitto.log
---
apiVersion: v1
kind: Service
metadata: {name: mosquitto}
spec:
  selector: {app: mosquitto}
  ports: [{port: 1883}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mosquitto}
spec:
  selector: {matchLabels: {app: mosquitto}}
  template:
    metadata: {labels: {app: mosquitto}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1883, runAsGroup: 1883, fsGroup: 1883, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: mosquitto
          image: registry.test/mosquitto:1
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          readinessProbe: {tcpSocket: {port: 1883}, periodSeconds: 2, timeoutSeconds: 30}
          volumeMounts:
            - {name: config, mountPath: /etc/mosquitto/mosquitto.conf, subPath: mosquitto.conf}
            - {name: timezone, mountPath: /etc/localtime, subPath: localtime}
      volumes:
        - {name: config, configMap: {name: mosquitto}}
        - {name: timezone, configMap: {name: timezone}}
