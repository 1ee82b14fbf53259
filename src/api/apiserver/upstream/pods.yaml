- collection: /api/v1/namespaces/default/pods
  object:
    metadata: {name: web, labels: {app: web}}
    spec: {automountServiceAccountToken: false, containers: [{name: c, image: "web:1"}]}
  create:
    # Warnings
    - metadata: {name: web.example}
    - metadata: {annotations: {scheduler.alpha.kubernetes.io/critical-pod: "", seccomp.security.alpha.kubernetes.io/pod: docker/default}}
    - spec: {nodeSelector: {beta.kubernetes.io/os: linux}, imagePullSecrets: [{name: a}, {name: a}, {}], hostAliases: [{ip: "2001:DB8::1"}]}
    - spec: {containers: [{name: c, image: "web:1", env: [{name: A}, {name: A, value: "$(A):x"}, {name: A, value: b}], resources: {limits: {memory: 100m}}}]}
    - spec:
        initContainers: [{name: i, image: "web:1", ports: [{name: http, containerPort: 80}]}]
        containers: [{name: c, image: "web:1", ports: [{name: http, containerPort: 80}, {containerPort: 80, hostPort: 80}, {containerPort: 80, hostPort: 80, hostIP: 10.0.0.1}, {containerPort: 81, hostIP: 10.0.0.1}]}]
    - spec: {volumes: [{name: a, gitRepo: {repository: r}}, {name: b, glusterfs: {endpoints: e, path: p}}, {name: c, secret: {secretName: s, items: [{key: a, path: x}, {key: b, path: x/y}, {key: c, path: xy}]}}]}
    - spec: {volumes: [{name: a, projected: {sources: [{}, {serviceAccountToken: {path: t}}, {configMap: {name: m, items: [{key: k, path: t/u}]}}]}}]}
    - spec: {topologySpreadConstraints: [{maxSkew: 1, topologyKey: failure-domain.beta.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}]}
    # What the server fills in
    - metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/c: localhost/web}}
    - spec: {affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, labelSelector: {}, matchLabelKeys: [app, absent]}]}}}
    # Refusals
    - metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/other: odd, container.seccomp.security.alpha.kubernetes.io/c: localhost/../x}}
    - metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/c: unconfined}}
      spec: {containers: [{name: c, image: "web:1", securityContext: {appArmorProfile: {type: RuntimeDefault}}}]}
    - metadata: {labels: {a/b/c: d}}
      spec: {hostname: a234567890123456789012345678901234567890123456789012345678901234}
    - spec: {os: {name: windows}, hostPID: true, securityContext: {runAsUser: 1, windowsOptions: {hostProcess: true, runAsUserName: ""}}}
    - spec: {containers: [{name: c, image: "web:1", securityContext: {privileged: true, allowPrivilegeEscalation: false}}]}
    - spec: {volumes: [{name: a, iscsi: {targetPortal: p, iqn: iqn.odd, initiatorName: odd}}, {name: b, gcePersistentDisk: {}}, {name: c, image: {}}]}
  update:
    - spec: {hostIPC: true, containers: [{name: c, image: "web:2", command: ["a && b"], env: [{name: A}]}]}
    - metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/c: unconfined}}
  steps:
    - [merge /status, {status: {podIP: odd}}]
    - ["strategic /ephemeralcontainers?fieldManager=debug", {spec: {ephemeralContainers: [{name: d, image: "sh:1"}]}}]
    - [strategic /ephemeralcontainers, {spec: {ephemeralContainers: [{name: d, image: "sh:2"}]}}]
    - [DELETE, {}]

- collection: /api/v1/namespaces/default/pods
  object:
    metadata: {name: gated}
    spec:
      automountServiceAccountToken: false
      containers: [{name: c, image: "web:1"}]
      schedulingGates: [{name: wait}]
      affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [&a {key: a, operator: Exists}]}]}}}
  update:
    - spec: {affinity: null}
    - spec: {affinity: {podAffinity: {}}}
    - spec: {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [&b {key: b, operator: Exists}]}]}}}}
    - spec: {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [*a, *b]}]}}}}

- collection: /api/v1/namespaces/default/podtemplates
  object: {metadata: {name: gated}, template: {spec: {containers: [{name: c, image: "web:1"}]}}}
  create:
    - template: {spec: {workloadRef: {name: a, podGroup: b}, containers: [{name: c, image: "web:1", lifecycle: {stopSignal: SIGINT}}]}}
    - template: {spec: {volumes: [{name: v, projected: {sources: [{clusterTrustBundle: {name: a, path: a}}]}}]}}
    - template: {spec: {volumes: [{name: v, configMap: {name: a}, hostPath: {path: /a}, downwardAPI: {}}]}}
    - template: {spec: {securityContext: {seLinuxChangePolicy: MountOption, windowsOptions: {runAsUserName: '.a\b@c'}}}}
    - template: {spec: {securityContext: {windowsOptions: {runAsUserName: 'NT AUTHORITY\SYSTEM'}}}}

- collection: /api/v1/namespaces/default/pods
  object:
    metadata: {name: addressed}
    spec: {automountServiceAccountToken: false, containers: [{name: c, image: "web:1"}], volumes: [{name: v, projected: {sources: []}}]}
  steps: [[merge /status, {status: {podIPs: [{ip: "2001:DB8::1"}]}}]]

- collection: /api/v1/namespaces/default/pods
  object:
    metadata: {name: sized}
    spec:
      automountServiceAccountToken: false
      resources: {requests: {cpu: "2"}}
      initContainers: [{name: i, image: "web:1", resources: &small {requests: {cpu: "1"}, limits: {memory: 1Gi}}}]
      containers: [{name: c, image: "web:1", resources: *small}]
  create:
    - spec: {resources: {requests: null}}
    - spec: {resources: {requests: null, limits: {cpu: "3"}}}
    - spec: {resources: {requests: {memory: 2Gi}}}
    - spec: {containers: [{name: c, image: "web:1", resources: {limits: {cpu: "1", hugepages-2Mi: 2Mi}}}]}
    - spec: {initContainers: [{name: i, image: "web:1", resizePolicy: &restart [{resourceName: cpu, restartPolicy: RestartContainer}]}]}
    - spec: {restartPolicy: Never, containers: [{name: c, image: "web:1", resizePolicy: *restart}]}
    - spec: {initContainers: [{name: i, image: "web:1", restartPolicy: Always, restartPolicyRules: [{action: RestartAllContainers, exitCodes: &codes {operator: In, values: [1]}}]}]}
    - spec: {containers: [{name: c, image: "web:1", restartPolicy: Never, restartPolicyRules: [{action: Odd, exitCodes: *codes}]}]}
    - spec: {hostAliases: [{ip: 010.0.0.1}], dnsConfig: {nameservers: ["::ffff:192.0.2.1"]}}
    - spec: {hostPID: true, shareProcessNamespace: true}
    - spec: {schedulingGroup: {podGroupName: a}, evictionResponders: [{name: example.org/a, priority: 1}], volumes: [{name: v, emptyDir: {mode: 448}}]}
    - metadata: {ownerReferences: [{apiVersion: a/b/c}]}
  update: [spec: {resources: null}]
  steps:
    - [strategic /resize, {spec: {resources: {requests: {cpu: "3"}}}}]
    - [strategic /resize, {spec: {resources: {requests: {cpu: 500m}}}}]
    - [strategic /resize, {spec: {resources: {limits: {cpu: "4"}}}}]
    - [strategic /resize, {spec: {resources: {limits: {cpu: null}}}}]
    - [strategic /resize, {spec: {initContainers: [{name: i, resources: {requests: {cpu: "2"}}}]}}]
    - [strategic /resize, {spec: {initContainers: [{name: i, resources: {requests: {cpu: null}}}]}}]
    - [strategic /resize, {spec: {initContainers: [{name: i, resources: {requests: {ephemeral-storage: 1Gi}}}]}}]
    - [strategic /resize, {spec: {containers: [{name: c, resizePolicy: *restart}]}}]
    - [merge /status, {status: {resources: *small, allocatedResources: {cpu: "1"}, volumeHealth: [{name: v}]}}]
    - [merge /status, {status: {podIPs: [{ip: 010.0.0.1}]}}]
    - [POST /binding, {metadata: {name: sized}, target: {name: Odd}}]
