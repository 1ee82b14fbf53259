# Through authorization, admission, and the controllers that follow the API's own kinds.
roles:
  effect: &written {ConfigMap: "name: a0"}
  Role: {rules*: &rules [{apiGroups: [""], resources*: [r#s], verbs: [get]}]}
  RoleBinding:
    metadata: {name: a#}
    roleRef: {kind: Role, name: a0}
    subjects*: &subjects [{kind: User, name: u#}, {kind: User, name: tenant}]
  ConfigMap: &writes {metadata: {name: a#}, data*: {k#: v}}

aggregated-roles:
  effect: {ClusterRole: r0s}
  ClusterRole-part: {metadata: {name: OWN-#, labels: {part: OWN}}, rules*: *rules}
  ClusterRole: {aggregationRule: {clusterRoleSelectors*: [{matchLabels: {part: OWN}}]}}
  ClusterRoleBinding: {metadata: {name: OWN-#}, roleRef: {kind: ClusterRole, name: OWN}, subjects*: *subjects}

owners:
  effect: {Event: "name: a0"}
  ConfigMap: {data*: {k#: v}}
  Lease: {metadata: {name: a#, ownerReferences*: [{apiVersion: v1, kind: ConfigMap, name: a#, uid: FIRST_UID}]}}
  Event: {metadata: {name: a#}, involvedObject: {kind: ConfigMap, namespace: OWN, name: a0, uid: FIRST_UID}, message*: x}

validating-policies:
  effect: *written
  Secret: {metadata: {name: a#}, stringData*: {k#: v}}
  ValidatingAdmissionPolicy:
    spec:
      paramKind: {apiVersion: v1, kind: Secret}
      matchConstraints: &constraints
        namespaceSelector: &own {matchLabels: {kubernetes.io/metadata.name: OWN}}
        resourceRules: &creations [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]
      validations*: [{expression: 'object.metadata.name.matches(r"PATTERN|a|#")'}]
  ValidatingAdmissionPolicyBinding:
    metadata: {name: OWN-#}
    spec: {policyName: OWN, validationActions: [Warn], paramRef: {selector: {}, parameterNotFoundAction: Allow}}
  ConfigMap: &write {data*: {k#: v}}

mutating-policies:
  effect: *written
  MutatingAdmissionPolicy:
    spec:
      matchConstraints: *constraints
      reinvocationPolicy: IfNeeded
      mutations*: [{patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "add", path: "/data/m#", value: "v"}]'}}]
  MutatingAdmissionPolicyBinding: {metadata: {name: OWN-#}, spec: {policyName: OWN}}
  ConfigMap: *write

webhooks:
  effect: *written
  Service: {spec: {ports*: [{name: p#, port: NUMBER}]}}
  MutatingWebhookConfiguration: &webhooks
    webhooks*:
      - name: w#.OWN.test
        admissionReviewVersions: [v1]
        sideEffects: None
        failurePolicy: Ignore
        namespaceSelector: *own
        rules: *creations
        clientConfig: {service: {namespace: OWN, name: a0, port: 8080}}
  ValidatingWebhookConfiguration: *webhooks
  ConfigMap: *write

flow-control:
  effect: {FlowSchema: "name: OWN-0"}
  PriorityLevelConfiguration: {spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {queues*: 8, handSize: 1}}}}}
  FlowSchema:
    metadata: {name: OWN-#}
    spec:
      priorityLevelConfiguration: {name: OWN}
      rules*:
        - subjects: [{kind: User, user: {name: tenant}}]
          resourceRules: [{verbs: [create], apiGroups: [""], resources*: [r#s, configmaps], namespaces: [OWN]}]
  ConfigMap: *writes

service-addresses:
  effect: {IPAddress: "namespace: OWN"}
  ServiceCIDR: {metadata: {name: OWN-#}, spec: {cidrs: [10.43.#.0/24]}}
  Service: {metadata: {name: a#}, spec: {ports: [{port: 80}]}}
  IPAddress: {metadata: {name: 10.9.0.#}, spec: {parentRef: {resource: services, namespace: OWN, name: a0}}}

custom-resources:
  effect: {Widget: "f0: x"}
  CustomResourceDefinition:
    metadata: {name: widgets.OWN.test}
    spec:
      group: OWN.test
      scope: Namespaced
      names: {kind: Widget, plural: widgets}
      versions:
        - name: v1
          served: true
          storage: true
          schema:
            openAPIV3Schema:
              type: object
              properties:
                parts: {type: array, items: {type: object, properties*: {f#: {type: string, default*: x}}}}
                texts: {type: array, items: {type: string, pattern: PATTERN|1$}}
  Widget: {metadata: {name: a#}, parts*: [{}], texts*: ["0#1"]}
