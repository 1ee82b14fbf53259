- collection: /api/v1/namespaces/default/configmaps
  object: {metadata: {name: settings}, data: {a: b}}
  steps:
    - [strategic, {$patch: replace, metadata: {name: settings}, data: {c: d}}]
    - [DELETE, {}]
    - ["apply ?fieldManager=m", {apiVersion: v1, kind: ConfigMap}]

- collection: /api/v1/namespaces/default/secrets
  object: {metadata: {name: tls}, type: kubernetes.io/tls, stringData: {tls.crt: odd, tls.key: odd}}
  create:
    - stringData:
        tls.crt: "-----BEGIN CERTIFICATE-----\nb2Rk\n-----END CERTIFICATE-----\n"
        tls.key: &malformed "-----BEGIN PRIVATE KEY-----\nb2Rk\n-----END PRIVATE KEY-----\n"
    - stringData:
        tls.key: *malformed
        tls.crt: |
          -----BEGIN CERTIFICATE-----
          MIIBbzCCARWgAwIBAgIUOMKIJKWf3FoZ3iy2a0R4g1a+4DMwCgYIKoZIzj0EAwIw
          DTELMAkGA1UEAwwCaWQwHhcNMjYxMjI1MTI0NDUyWhcNMjcwMTI0MTI0NDUyWjAN
          MQswCQYDVQQDDAJpZDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABHo0xRxI6GUw
          fG8E6WFlNfwN+ybPKSQ3Ur8XHBn9sZZvLaPoUU3wmD4nKBs8zQR6drtoRdQPv0VC
          UR04BjuZxIijUzBRMB0GA1UdDgQWBBSd8DVZKUhU17jvPZ5O5EL3/bphDDAfBgNV
          HSMEGDAWgBSd8DVZKUhU17jvPZ5O5EL3/bphDDAPBgNVHRMBAf8EBTADAQH/MAoG
          CCqGSM49BAMCA0gAMEUCIEnQ5jjLxXCAjXlCW8HBCaAZ5WfYSQokPKVygycPxi3J
          AiEAjyNT9VRjrzHnMlni//YezcAEPo3EY5H+xUYrMIwjBPE=
          -----END CERTIFICATE-----

- collection: /api/v1/namespaces/default/serviceaccounts
  object: {metadata: {name: robot, annotations: {kubernetes.io/enforce-mountable-secrets: "true"}}, secrets: [{name: s, namespace: other}]}
  update: [metadata: {labels: {a: b}}]

- collection: /api/v1/namespaces
  object: {metadata: {name: team}}
  create: [spec: {finalizers: [odd]}]
  steps: [[merge /status, {status: {phase: Terminating}}]]

- collection: /api/v1/namespaces/team/resourcequotas
  object: {metadata: {name: cpu}, spec: {hard: {cpu: 2, limits.cpu: 1}}}

- collection: /api/v1/nodes
  object: {metadata: {name: one}, spec: {podCIDR: 10.1.0.0/24, externalID: x}}
  create: [spec: {taints: [&taint {key: a, effect: NoSchedule}, *taint]}, spec: {podCIDR: 10.1.0.1/24}]

- collection: /apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings
  object: {metadata: {name: readers}, roleRef: {kind: Role, name: read}, subjects: [{kind: User, name: ann}]}
  update: [roleRef: {name: write}]

- collection: /api/v1/namespaces/default/events
  object: {metadata: {name: "system:role.1"}, involvedObject: {kind: ClusterRole, name: "system:role"}}
  create: [involvedObject: {namespace: other}, eventTime: &time "2026-01-01T00:00:00.000000Z"]

- collection: /apis/events.k8s.io/v1/namespaces/default/events
  object: {metadata: {name: web.1}, eventTime: *time, type: Normal, action: Pull, reason: Pulled, reportingController: c, reportingInstance: i}
  create: [{eventTime: null, type: Odd, deprecatedCount: 1, series: {count: 1}}]
  update: [{note: other, regarding: {name: other}}, series: {count: 2, lastObservedTime: *time}]

- collection: /apis/resource.k8s.io/v1/namespaces/default/resourceclaims
  object: {metadata: {name: gpu}, spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu}}]}}}
  create:
    - spec: {devices: {requests: [{name: a}, {name: a, firstAvailable: [{name: b, allocationMode: All, count: 1, selectors: [{}]}]}]}}
    - spec: {devices: {constraints: [{requests: [gpu, gpu/none], matchAttribute: numa}], config: [{}, {opaque: {driver: d, parameters: 1}}]}}
  update: [spec: {devices: {requests: null}}]

- collection: /apis/resource.k8s.io/v1/resourceslices
  object: {metadata: {name: gpus}, spec: {driver: GPU.example.org, nodeName: one, pool: {name: a/b, resourceSliceCount: 1}}}
  create:
    - spec: {allNodes: true, pool: {resourceSliceCount: 0}, devices: [{name: a, attributes: {1st: {version: "1.0"}}}, {name: b, attributes: {v: {version: 1.0.0-rc.1}, w: {}}}]}
  update: [spec: {nodeName: two}]

- collection: /apis/coordination.k8s.io/v1/namespaces/default/leases
  object: {metadata: {name: gated, finalizers: [plain]}, spec: {holderIdentity: a, preferredHolder: b}}

- collection: /apis/resource.k8s.io/v1/namespaces/default/resourceclaims
  object: {metadata: {name: gated}, spec: {devices: {requests: [{name: a, exactly: {deviceClassName: a, tolerations: [key: a]}}]}}}
  create: [spec: {devices: {requests: [{name: a, exactly: {deviceClassName: a, adminAccess: true}}]}}]

- collection: /api/v1/namespaces/default/configmaps
  object: {metadata: {name: owned, ownerReferences: [&owner {apiVersion: v1, kind: Pod, name: a, uid: a, controller: true}, *owner]}}
  update: [metadata: {deletionTimestamp: "2020-01-01T00:00:00Z"}]

- collection: /api/v1/nodes
  object: {metadata: {name: configured}, status: {config: {error: none}}}

- collection: /apis/resource.k8s.io/v1/resourceslices
  object:
    metadata: {name: shared}
    spec:
      driver: example.org
      nodeName: one
      pool: {name: a, resourceSliceCount: 1}
      devices: [{name: a, capacity: {memory: {value: 2Gi, requestPolicy: {default: 1Gi}}}}]

- collection: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
  object:
    metadata: {name: things.example.org}
    spec: {group: example.org, scope: Cluster, names: {kind: Thing, plural: things}}
  create:
    - spec: {versions: [{name: v1, schema: {openAPIV3Schema: {type: object}}}], names: {shortNames: [""]}}
    - spec: {conversion: {strategy: Webhook}}
    - spec: {conversion: {strategy: None, webhook: {clientConfig: {url: "https://example.org"}, conversionReviewVersions: [v1]}}}

- collection: /apis/storagemigration.k8s.io/v1/storageversionmigrations
  object: {metadata: {name: secrets}, spec: {resource: {resource: secrets}}}
  create: [spec: {resource: {group: A, resource: null}}]
  update: [spec: {resource: {resource: pods}}]
  steps:
    - [merge /status, {status: {resourceVersion: odd, conditions: [{type: Running}]}}]
    - ["merge /status?fieldManager=migrator", {status: {conditions: [{type: Failed, status: "True", reason: R, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}]
    - [merge /status, {status: {conditions: null}}]
