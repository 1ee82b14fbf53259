apiVersion: v1
kind: ConfigMap
metadata: {name: dnsmasq}
data:
  dnsmasq.conf: |
    pid-file=
    local=/home.test/
    host-record=printer.home.test,192.0.2.7
---
apiVersion: v1
kind: Service
metadata: {name: dnsmasq}
spec:
  selector: {app: dnsmasq}
  ports: [{name: udp, port: 53, protocol: UDP}, {name: tcp, port: 53}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: dnsmasq}
spec:
  selector: {matchLabels: {app: dnsmasq}}
  template:
    metadata: {labels: {app: dnsmasq}}
    spec:
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        # Port 53 then needs the capability, which the program gets from its file's attribute.
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "1024"}]
      containers:
        - name: dnsmasq
          image: registry.test/dnsmasq:1
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}
          readinessProbe: {tcpSocket: {port: 53}, periodSeconds: 2, timeoutSeconds: 30}
          volumeMounts: [{name: config, mountPath: /etc/dnsmasq.conf, subPath: dnsmasq.conf}]
      volumes: [{name: config, configMap: {name: dnsmasq}}]
