{{- range list "Certificate" "CertificateRequest" "ClusterIssuer" "Issuer" }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: {{ lower . }}s.cert-manager.io, labels: {app: cert-manager}}
spec:
  group: cert-manager.io
  names: {kind: {{ . }}, plural: {{ lower . }}s}
  scope: {{ hasPrefix "Cluster" . | ternary "Cluster" "Namespaced" }}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
{{- end }}
