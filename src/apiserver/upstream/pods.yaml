- collection: /api/v1/namespaces/default/pods
  object:
    metadata: {name: web, labels: {app: web}}
    spec: {automountServiceAccountToken: false, containers: [{name: c, image: "web:1"}]}
  create:
    # Warnings
    - metadata: {name: web.example}
    - metadata: {annotations: {scheduler.alpha.kubernetes.io/critical-pod: "", seccomp.security.alpha.kubernetes.io/pod: docker/default}}
    - spec: {nodeSelector: {beta.kubernetes.io/os: linux}, imagePullSecrets: [{name: a}, {name: a}, {}], hostAliases: [{ip: 010.0.0.1}, {ip: "2001:DB8::1"}]}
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
