# The built-in policy of `coracle server --audit`: who changed what, who read what, who opened a shell, who was refused; without
# what the cluster itself does all day. Contents are kept for roles and webhooks only, so no secret gets into the log.
# To change it, copy this file and name the copy with --audit-policy-file.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
  # Health, versions and discovery. A caller whose credential is refused is in neither group, and is recorded below.
  - level: None
    userGroups: ["system:authenticated", "system:unauthenticated"]
    verbs: [get, head, options]
    nonResourceURLs: ["/livez*", "/readyz*", "/healthz*", "/version*", "/metrics*", "/openapi*", "/api*", "/.well-known/*", "/openid/*"]
  # Elections, heartbeats and reports; their deletion is recorded.
  - level: None
    verbs: [get, list, watch, create, update, patch]
    resources:
      - group: coordination.k8s.io
        resources: [leases]
      - group: ""
        resources: [events]
      - group: events.k8s.io
        resources: [events]
  # What nodes and control loops read, and the status they report.
  - level: None
    userGroups: ["system:nodes", "system:serviceaccounts:kube-system"]
    verbs: [get, list, watch]
  - level: None
    users: ["system:apiserver", "system:kube-controller-manager", "system:kube-scheduler"]
    verbs: [get, list, watch]
  - level: None
    userGroups: ["system:nodes"]
    verbs: [post]
    nonResourceURLs: ["/coracle/kubelet/namespaces", "/coracle/kubelet/removed-images", "/coracle/kubelet/saved-image"]
  - level: None
    userGroups: ["system:nodes", "system:serviceaccounts:kube-system"]
    verbs: [update, patch]
    resources:
      - group: ""
        resources: ["*/status"]
      - group: apps
        resources: ["*/status"]
      - group: batch
        resources: ["*/status"]
      - group: policy
        resources: ["*/status"]
  # Who gives rights to whom, and who intercepts requests: with contents.
  - level: Request
    verbs: [create, update, patch, delete, deletecollection]
    resources:
      - group: rbac.authorization.k8s.io
      - group: admissionregistration.k8s.io
  - level: Metadata
