apiVersion: v1
kind: ConfigMap
metadata: {name: tomcat}
data:
  index.jsp: |
    <%= System.getProperty("user.name") %> computes ${param.factor * 7}
---
apiVersion: v1
kind: Service
metadata: {name: tomcat}
spec:
  selector: {app: tomcat}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: tomcat}
spec:
  selector: {matchLabels: {app: tomcat}}
  template:
    metadata: {labels: {app: tomcat}}
    spec:
      securityContext: {runAsNonRoot: true, fsGroup: 1001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: tomcat
          image: registry.test/tomcat:1
          env:
            - {name: CATALINA_OPTS, value: "-XX:TieredStopAtLevel=1"}
            - {name: CATALINA_TMPDIR, value: /tmp}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources: {requests: {memory: 64Mi}, limits: {memory: 512Mi}}
          ports: [{name: http, containerPort: 8080}]
          startupProbe: {tcpSocket: {port: http}, periodSeconds: 2, failureThreshold: 300}
          readinessProbe: {httpGet: {port: http}, periodSeconds: 2, timeoutSeconds: 60}
          volumeMounts:
            - {name: application, mountPath: /var/lib/tomcat10/webapps/ROOT/index.jsp, subPath: index.jsp}
            # Debian's conf, logs and work are links to other folders.
            - {name: scratch, mountPath: /var/lib/tomcat10/conf/Catalina, subPath: conf}
            - {name: scratch, mountPath: /var/lib/tomcat10/logs, subPath: logs}
            - {name: scratch, mountPath: /var/lib/tomcat10/work, subPath: work}
            - {name: scratch, mountPath: /tmp, subPath: tmp}
      volumes:
        - {name: application, configMap: {name: tomcat}}
        - {name: scratch, emptyDir: {}}
