apiVersion: v1
kind: Service
metadata: {name: webhook}
spec: {selector: {app: webhook}, ports: [{port: 443, targetPort: 8443}]}
{{- range $kind, $path := dict "Mutating" "/mutate" "Validating" "/validate" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: {{ $kind }}WebhookConfiguration
metadata: {name: cert-manager-webhook, annotations: {cert-manager.io/inject-ca-from-secret: cert-manager/authority}}
webhooks:
  - name: webhook.cert-manager.io
    admissionReviewVersions: [v1]
    sideEffects: None
    timeoutSeconds: 30
    clientConfig: {service: {namespace: cert-manager, name: webhook, path: {{ $path }}}}
    rules:
      - apiGroups: [cert-manager.io]
        apiVersions: [v1]
        {{- if eq $kind "Mutating" }}
        operations: [CREATE]
        resources: [certificaterequests]
        {{- else }}
        operations: [CREATE, UPDATE]
        resources: ["*/*"]
        {{- end }}
{{- end }}
