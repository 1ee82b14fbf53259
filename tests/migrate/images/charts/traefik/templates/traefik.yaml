{{- $labels := "{app.kubernetes.io/name: traefik, app.kubernetes.io/instance: traefik-kube-system}" }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik, labels: {{ $labels }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik-kube-system, labels: {{ $labels }}}
rules:
  - {apiGroups: [""], resources: [configmaps, namespaces, nodes, pods, secrets, services], verbs: [get, list, watch]}
  - {apiGroups: [discovery.k8s.io, networking.k8s.io, traefik.io], resources: ["*"], verbs: [get, list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik-kube-system, labels: {{ $labels }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik-kube-system}
subjects: [{kind: ServiceAccount, name: traefik, namespace: kube-system}]
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik, labels: {{ $labels }}, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: Service
metadata: {name: traefik, labels: {{ $labels }}}
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector: {{ $labels }}
  ports: [{name: web, port: 80, targetPort: web}, {name: websecure, port: 443, targetPort: websecure}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: traefik, labels: {{ $labels }}}
spec:
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      serviceAccountName: traefik
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: 60
      securityContext: {runAsUser: 65532, runAsGroup: 65532}
      containers:
        - name: traefik
          image: rancher/mirrored-library-traefik:3.6.7
          args:
            - --entryPoints.traefik.address=:8080/tcp
            - --entryPoints.web.address=:8000/tcp
            - --entryPoints.websecure.address=:8443/tcp
            - --entryPoints.websecure.http.tls=true
            - --global.checkNewVersion=false
            - --ping=true
            - --providers.kubernetescrd
            - --providers.kubernetesingress
            - --providers.kubernetesingress.ingressendpoint.publishedservice=kube-system/traefik
          ports: [{name: traefik, containerPort: 8080}, {name: web, containerPort: 8000}, {name: websecure, containerPort: 8443}]
          readinessProbe: {httpGet: {path: /ping, port: 8080}, initialDelaySeconds: 2, timeoutSeconds: 2}
