apiVersion: v1
kind: ConfigMap
metadata: {name: openvpn}
data:
  common.conf: |
    dev tun
    disable-dco
    keepalive 2 60
    persist-tun
    persist-key
    user nobody
    group nogroup
    verb 3
  server.conf: |
    config common.conf
    server 10.8.0.0 255.255.255.0
    topology subnet
    dh none
    ca /keys/client.crt
    cert /keys/server.crt
    key /keys/server.key
  client.conf: |
    config common.conf
    client
    remote openvpn 1194
    nobind
    server-poll-timeout 5
    ca /keys/server.crt
    cert /keys/client.crt
    key /keys/client.key
  nginx.conf: |
    pid /tmp/nginx.pid;
    events {}
    http { server { listen 8080; return 200 $remote_addr; } }
---
apiVersion: v1
kind: Service
metadata: {name: openvpn}
spec:
  selector: {app: openvpn}
  ports: [{port: 1194, protocol: UDP}]
---
# Charts get the device in two ways, neither privileged: the server creates it, the client mounts the node's.
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: openvpn}}
spec:
  containers:
    - name: openvpn
      image: registry.test/openvpn:1
      command: [sh, -ec, "mkdir -p /dev/net; [ -c /dev/net/tun ] || mknod /dev/net/tun c 10 200; exec openvpn server.conf"]
      securityContext: {capabilities: {add: [NET_ADMIN]}}
      readinessProbe: {exec: {command: [test, -e, /sys/class/net/tun0]}, periodSeconds: 2, timeoutSeconds: 30}
      volumeMounts:
        - {name: config, mountPath: /etc/openvpn}
        - {name: keys, mountPath: /keys}
    - name: nginx
      image: registry.test/nginx:1
      volumeMounts:
        - {name: config, mountPath: /etc/nginx}
        - {name: state, mountPath: /var/lib/nginx}
  volumes:
    - {name: config, configMap: {name: openvpn}}
    - {name: keys, secret: {secretName: keys, defaultMode: 0400}}
    - {name: state, emptyDir: {}}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  containers:
    - name: openvpn
      image: registry.test/openvpn:1
      args: [client.conf]
      securityContext: {capabilities: {add: [NET_ADMIN]}}
      readinessProbe: {exec: {command: [test, -e, /sys/class/net/tun0]}, periodSeconds: 2, timeoutSeconds: 30}
      volumeMounts:
        - {name: config, mountPath: /etc/openvpn}
        - {name: keys, mountPath: /keys}
        - {name: tun, mountPath: /dev/net/tun}
  volumes:
    - {name: config, configMap: {name: openvpn}}
    - {name: keys, secret: {secretName: keys, defaultMode: 0400}}
    - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
