# A server on the agent and a client on each node.
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: a1
  containers:
    - name: hello
      image: coracle.local/hello
      ports: [{containerPort: 8080, hostPort: 8081}]
      readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  clusterIP: 10.43.0.80
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: v1
kind: Pod
metadata: {name: far, labels: {app: client}}
spec:
  nodeName: s1
  terminationGracePeriodSeconds: 1
  containers: [{name: shell, image: test.local/shell:1, imagePullPolicy: Never, command: [sleep, 1d]}]
---
apiVersion: v1
kind: Pod
metadata: {name: near, labels: {app: client}}
spec:
  nodeName: a1
  terminationGracePeriodSeconds: 1
  containers: [{name: shell, image: test.local/shell:1, imagePullPolicy: Never, command: [sleep, 1d]}]
