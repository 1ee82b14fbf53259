apiVersion: v1
kind: ConfigMap
metadata: {name: nginx}
data:
  index.html: hello from nginx
  nginx.conf: |
    pid /tmp/nginx.pid;
    error_log /var/log/nginx/error.log notice;
    events {}
    http {
      log_format short '$request_method $uri $status';
      access_log /var/log/nginx/access.log short;
      server {
        listen 8080;
        root /var/www/html;
        location /proxy {
          resolver 10.43.0.10;
          set $service nginx.nginx.svc.cluster.local;
          proxy_pass http://$service/index.html;
        }
      }
    }
---
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  selector: {app: nginx}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: nginx}
spec:
  selector: {matchLabels: {app: nginx}}
  template:
    metadata: {labels: {app: nginx}}
    spec:
      securityContext: {runAsNonRoot: true, fsGroup: 2000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: nginx
          image: registry.test/nginx:1
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {port: http}, periodSeconds: 2, timeoutSeconds: 30}
          livenessProbe: {tcpSocket: {port: http}, timeoutSeconds: 30, failureThreshold: 30}
          volumeMounts:
            - {name: config, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}
            - {name: config, mountPath: /var/www/html/index.html, subPath: index.html}
            - {name: scratch, mountPath: /tmp, subPath: tmp}
            - {name: scratch, mountPath: /var/lib/nginx, subPath: state}
      volumes:
        - {name: config, configMap: {name: nginx, defaultMode: 0400}}
        - {name: scratch, emptyDir: {}}
