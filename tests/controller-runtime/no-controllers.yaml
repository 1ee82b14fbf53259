# The suites are written for an API server without controllers and scheduler, and would race with their writes.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-controllers}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: ["", apps], apiVersions: [v1], operations: ["*"], resources: ["*/*"]}]
  validations:
  - expression: request.userInfo.username != 'system:kube-scheduler'
  - expression: "!request.userInfo.username.startsWith('system:serviceaccount:kube-system:')"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-controllers}
spec: {policyName: no-controllers, validationActions: [Deny]}
