apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cert-manager}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: default, namespace: cert-manager}]
{{- range list "controller" "cainjector" "webhook" }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ . }}}
spec:
  selector: {matchLabels: {app: {{ . }}}}
  template:
    metadata: {labels: {app: {{ . }}}}
    spec:
      containers:
        - name: {{ . }}
          image: jetstack/cert-manager-{{ . }}:v0.0.0
          {{- if eq . "webhook" }}
          args:
            - --secure-port=8443
            - --dynamic-serving-dns-names=webhook.cert-manager.svc
            - --dynamic-serving-ca-secret-namespace=cert-manager
            - --dynamic-serving-ca-secret-name=authority
          readinessProbe: {httpGet: {path: /healthz, port: 6080}, periodSeconds: 3}
          {{- end }}
{{- end }}
