# For `figures race`: ten rules of the usual sorts, which the load client's ConfigMaps pass.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: race}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [configmaps]}]
  validations:
  - expression: size(object.metadata.name) <= 63
  - expression: object.metadata.name.matches('^[a-z0-9.-]+$')
  - expression: "!object.metadata.name.startsWith('forbidden-')"
  - expression: "!(request.namespace in ['locked', 'frozen'])"
  - expression: request.userInfo.groups.exists(group, group.startsWith('system:'))
  - expression: "!has(object.binaryData)"
  - expression: size(object.data) < 100
  - expression: object.data.all(key, size(object.data[key]) < 100000)
  - expression: "!object.data.exists(key, key.lowerAscii().contains('password'))"
  - expression: object.metadata.?labels.tier.orValue('web') != 'secret'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: race}
spec: {policyName: race, validationActions: [Deny]}
