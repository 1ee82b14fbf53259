apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
      # Another installation would roll out.
      annotations: {revision: "{{ .Release.Revision }}"}
    spec:
      containers:
        - name: web
          image: rancher/mirrored-library-busybox:1.37.0
          command: [sh, -c, 'echo {{ .Values.page }} >/tmp/index.html; trap exit TERM; httpd -f -p 8080 -h /tmp & wait']
          ports: [{containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 5, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 8080}]}
