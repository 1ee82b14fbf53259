# Through controllers, scheduler, kubelet, service proxy and network policies. Only pods on s1 run; the other nodes have no machine.
environment:
  effect: &running {Pod: "phase: Running"}
  ConfigMap: &config {data*: {k#*: v}}
  Secret: &secret {stringData*: {k#*: v}}
  Service: {metadata: {name: a#}, spec: {ports*: &ports [{name: p#, port: NUMBER}]}}
  Pod:
    spec:
      <<: &pod {terminationGracePeriodSeconds: 0, containers: [&container {name: c#, image: coracle.local/hello}]}
      nodeName: s1
      containers:
        - <<: *container
          envFrom*: [{prefix: P#, configMapRef: {name: a0}}]
          env*: [{name: E#, valueFrom: {secretKeyRef: {name: a0, key: k0}}}, {name: F, value*: $(E0)}]

volumes:
  effect: *running
  ConfigMap: *config
  Secret: *secret
  Pod:
    spec:
      <<: *pod
      nodeName: s1
      containers: [{<<: *container, volumeMounts: [{name: v0, mountPath: /v}, {name: all, mountPath: /all}]}]
      volumes*:
        - {name: v#, configMap: {name: a0}}
        - name: all
          projected:
            sources*:
              - secret: {name: a0, items: [{key: k0, path: s#}]}
              - downwardAPI: {items*: [{path: d#, fieldRef: {fieldPath: metadata.annotations}}]}

trust-bundles:
  effect: *running
  ClusterTrustBundle: {metadata: {name: "a.test:OWN:b#"}, spec: {signerName: a.test/OWN, trustBundle: CERTIFICATE}}
  Pod:
    spec:
      <<: &mounting {<<: *pod, nodeName: s1, containers: [{<<: *container, volumeMounts: [{name: v, mountPath: /v}]}]}
      volumes:
        - name: v
          projected:
            sources*:
              - clusterTrustBundle: {path: b#, signerName: a.test/OWN, labelSelector: {matchExpressions*: [{key: e#, operator: DoesNotExist}]}}

pod-certificates:
  effect: {PodCertificateRequest: a.test/absent}
  Pod:
    spec:
      <<: *mounting
      volumes:
        - name: v
          projected:
            sources*: [{podCertificate: {keyPath: k#, signerName: a.test/absent, keyType: ED25519, userAnnotations*: {a.test/k#: v}}}]

pull-secrets:
  effect: *running
  Secret: {type: kubernetes.io/dockerconfigjson, stringData: {.dockerconfigjson: '{"auths": {}}', padding*: x}}
  Pod: {spec: {<<: *pod, nodeName: s1, imagePullSecrets*: [{name: a0}]}}

service-accounts:
  effect: {Pod: imagePullSecrets}
  ServiceAccount:
    metadata: {annotations: {kubernetes.io/enforce-mountable-secrets: "true"}}
    secrets*: [{name: a#}]
    imagePullSecrets*: [{name: a#}]
  Secret:
    metadata: {name: a#, annotations: {kubernetes.io/service-account.name: a0}}
    type: kubernetes.io/service-account-token
  Pod: {metadata: &many {name: a#, labels: &app {app: a}}, spec: {<<: &remote {<<: *pod, nodeSelector: {pool: OWN}}, serviceAccountName: a0}}

deployment:
  effect: &pending {Pod: Unschedulable}
  Deployment:
    metadata: {annotations: {deployment.kubernetes.io/revision-history*: "#,"}}
    spec: &workload
      replicas*: 1
      selector: &selector {matchLabels: *app}
      template: &template {metadata: {labels: *app}, spec: {<<: *remote, containers*: [*container]}}
  HorizontalPodAutoscaler:
    metadata: {name: a#}
    spec:
      maxReplicas: 1000
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a0}
      metrics*: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: NUMBER}}}]

adoption:
  effect: {Pod: "kind: ReplicaSet"}
  Pod: &pods {metadata: *many, spec: *remote}
  ReplicaSet:
    metadata: {name: a#}
    spec: {<<: *workload, selector: &expressions {matchLabels: *app, matchExpressions*: [{key: e#, operator: NotIn, values*: [v#]}]}}

replication-controller:
  effect: *pending
  PodTemplate: {template: {spec: *remote}}
  ReplicationController: {spec: {replicas*: 1, template: *template}}

stateful-set:
  effect: {PersistentVolumeClaim: v0-a0-0}
  derives: StatefulSet.spec.volumeClaimTemplates
  ControllerRevision: {metadata: *many, revision: NUMBER, data: {padding*: x}}
  StatefulSet:
    spec:
      <<: *workload
      podManagementPolicy: Parallel
      volumeClaimTemplates*:
        - metadata: {name: v#}
          spec: &claim {storageClassName: OWN, accessModes: [ReadWriteOnce], resources: {requests: {storage: "1"}}}

daemon-set:
  effect: &placed {Pod: "nodeName: OWN-0"}
  Node: &nodes
    metadata: {name: OWN-#, labels: {pool: OWN, zone: z#}}
    status: {allocatable: {cpu: "100", pods: "250"}, conditions: &ready [{type: Ready, status: "True"}]}
  DaemonSet: {spec: {selector: *selector, template: *template}}

jobs:
  effect: *pending
  CronJob:
    spec:
      schedule: 0 0 29 2 *
      jobTemplate: {spec: {template: &once {metadata: {}, spec: {<<: *remote, restartPolicy: Never}}}}
  Job:
    metadata: {name: a#, ownerReferences: [{apiVersion: batch/v1, kind: CronJob, name: a0, uid: FIRST_UID, controller: true}]}
    spec: {completionMode: Indexed, completions: 1000, parallelism*: 1, template: *once}

taints:
  effect: *placed
  Node: {<<: *nodes, spec: {taints*: [{key: t#, effect: PreferNoSchedule}]}}
  Pod:
    metadata: *many
    spec:
      <<: *remote
      tolerations*: &tolerations [{key: t#, operator: Exists}]
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution*: [{weight: 1, preference: {matchExpressions: [{key: k#, operator: Exists}]}}]

affinity:
  effect: {Pod: PodScheduled}
  Node: *nodes
  Pod-peer: &peers
    metadata: *many
    spec: {<<: *pod, nodeName: OWN-0, containers: [{<<: *container, ports*: [{name: p#, containerPort: NUMBER}]}]}
    status: {phase: Running, podIP: ADDRESS, conditions: *ready}
  Pod:
    metadata: {name: b#}
    spec:
      <<: *remote
      topologySpreadConstraints*: [{maxSkew: 1, topologyKey: k#, whenUnsatisfiable: ScheduleAnyway, labelSelector: *selector}]
      affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution*: [{topologyKey: zone, labelSelector: *expressions}]}}

disruption:
  effect: {PodDisruptionBudget: "currentHealthy: 1"}
  Node: &node {<<: *nodes, metadata: {name: OWN-0, labels: {pool: OWN}}}
  Pod: *peers
  PodDisruptionBudget: {metadata: {name: a#}, spec: {minAvailable: 1, selector: *expressions}}

pod-classes:
  effect: {Pod: "priority: 7"}
  PriorityClass: {value: 7, description*: x}
  RuntimeClass: {handler: runc, scheduling: {nodeSelector*: {k#: v}, tolerations*: *tolerations}}
  Pod: {metadata: *many, spec: {<<: *remote, priorityClassName: OWN, runtimeClassName: OWN, tolerations*: [{key: u#, operator: Exists}]}}

quotas:
  effect: {ResourceQuota: "pods: 1}"}
  LimitRange: {metadata: {name: a#}, spec: {limits: [{type: Container, default*: {example.com/r#: "1"}}]}}
  ResourceQuota: {metadata: {name: a#}, spec: {hard*: {count/r#.example.com: "9", pods: "2000"}}}
  ReplicaSet: {spec: *workload}

endpoints:
  effect: &published {EndpointSlice: 10.8.0.1}
  Node: *node
  Pod: *peers
  Service: {metadata: {name: a#}, spec: {selector: *app, ports*: [{name: p#, port: NUMBER, targetPort: p#}]}}

mirroring:
  effect: *published
  Service:
    metadata: {annotations: {service.beta.kubernetes.io/load-balancer-source-ranges*: "ADDRESS/32,"}}
    spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports*: *ports}
  Endpoints: {subsets*: [{addresses*: [{ip: ADDRESS}], ports*: *ports}]}

network-policies:
  effect: {Pod: containerID}
  Node: *node
  Namespace: {metadata: {name: OWN-#, labels: *app}}
  Pod-peer: *peers
  Pod: {metadata: {name: local}, spec: {<<: *pod, nodeName: s1}}
  NetworkPolicy:
    metadata: {name: a#}
    spec: {podSelector: {}, egress*: [{to*: [{podSelector: *selector}, {namespaceSelector: *selector}], ports*: [{port: p#}]}]}

binding:
  effect: {PersistentVolumeClaim: "phase: Bound"}
  StorageClass: {provisioner: OWN.test, mountOptions*: [o#]}
  VolumeAttributesClass: {driverName: OWN.test, parameters*: {k#: v}}
  PersistentVolume:
    metadata: {name: OWN-#, labels: *app}
    spec:
      <<: &volume
        storageClassName: OWN
        accessModes: [ReadWriteOnce]
        capacity: {storage: "1"}
        csi: {driver: OWN.test, volumeHandle: h#, volumeAttributes*: {k#: v}}
      volumeAttributesClassName: OWN
  PersistentVolumeClaim: {metadata: {name: a#}, spec: {<<: *claim, volumeAttributesClassName: OWN, selector: *expressions}}

attachment:
  effect: *placed
  Node: *node
  CSINode: {metadata: {name: OWN-0}, spec: {drivers*: [{name: d#.test, nodeID: one}, {name: OWN.test, nodeID: one, allocatable: {count: 9}}]}}
  PersistentVolume: {spec: *volume}
  PersistentVolumeClaim: {spec: *claim}
  VolumeAttachment: {metadata: {name: OWN-#}, spec: {attacher: OWN.test, nodeName: OWN-0, source: {persistentVolumeName: OWN}}}
  Pod: {metadata: *many, spec: {<<: *remote, volumes*: [{name: v#, persistentVolumeClaim: {claimName: a0}}]}}

ephemeral-volumes:
  effect: {PersistentVolumeClaim: selected-node}
  derives: Pod.spec.volumes
  Node: *nodes
  CSIDriver: {metadata: {name: OWN.test}, spec: {storageCapacity: true}}
  StorageClass: {provisioner: OWN.test, volumeBindingMode: WaitForFirstConsumer}
  CSIStorageCapacity: {metadata: {name: a#}, storageClassName: OWN, capacity: 1Ti, nodeTopology: {matchLabels: {pool: OWN}}}
  Pod: {spec: {<<: *remote, volumes*: [{name: v#, ephemeral: {volumeClaimTemplate: {metadata: {}, spec: *claim}}}]}}

claim-templates:
  effect: {ResourceClaim: pod-claim-name}
  ResourceClaimTemplate:
    spec:
      metadata: {}
      spec:
        devices:
          requests: [{name: r, exactly: {deviceClassName: OWN}}]
          config*: &opaque [{opaque: {driver: OWN.test, parameters: {text*: x}}}]
  ReplicaSet:
    spec:
      <<: *workload
      template: {metadata: {labels: *app}, spec: {<<: *remote, resourceClaims*: [{name: c#, resourceClaimTemplateName: a0}]}}

device-taints:
  effect: {DeviceTaintRule: NoEffect}
  Node: *node
  DeviceClass: {spec: {}}
  ResourceSlice:
    metadata: {name: OWN-#}
    spec:
      driver: OWN.test
      nodeName: OWN-0
      pool: {name: p#, generation: 1, resourceSliceCount: 1}
      devices*: [{name: d#, taints*: [{key: k#, effect: NoExecute}]}]
  ResourceClaim:
    spec: {devices: {requests*: [{name: r#, exactly: {deviceClassName: OWN, tolerations*: [{key: k#, operator: Exists}]}}]}}
  Pod: {metadata: *many, spec: {<<: *remote, resourceClaims: [{name: c, resourceClaimName: a0}]}}
  DeviceTaintRule: {metadata: {name: OWN-#}, spec: {deviceSelector: {driver: OWN.test}, taint: {key: k#, effect: None}}}

devices:
  effect: *placed
  Node: *node
  DeviceClass: {spec: {config*: *opaque}}
  ResourceSlice:
    metadata: {name: OWN-#}
    spec: {driver: OWN.test, nodeName: OWN-0, pool: {name: p#, generation: 1, resourceSliceCount: 1}, devices*: [{name: d#}]}
  ResourceClaim:
    spec:
      devices:
        requests*: [{name: r#, exactly: {deviceClassName: OWN, selectors*: [{cel: {expression: 'device.driver.matches(r"PATTERN|#")'}}]}}]
  Pod: {metadata: *many, spec: {<<: *remote, resourceClaims*: [{name: c#, resourceClaimName: a0}]}}

device-partitions:
  effect: *placed
  Node: *node
  DeviceClass: {spec: {}}
  ResourceSlice-counters:
    spec:
      <<: &pool {driver: OWN.test, pool: {name: p, generation: 1, resourceSliceCount: 2}}
      allNodes: true
      sharedCounters*: [{name: s#, counters*: {c#: {value: "16"}}}]
  ResourceSlice:
    metadata: {name: OWN-devices}
    spec:
      <<: *pool
      perDeviceNodeSelection: true
      devices*:
        - name: d#
          consumesCounters: [{counterSet: s0, counters*: {c#: {value: "1"}}}]
          nodeSelector: {nodeSelectorTerms: [{matchExpressions*: [{key: k#, operator: DoesNotExist}]}]}
  ResourceClaim: {metadata: {name: a#}, spec: {devices: {requests*: [{name: r#, exactly: {deviceClassName: OWN}}]}}}
  Pod: {metadata: *many, spec: {<<: *remote, resourceClaims: [{name: c, resourceClaimName: a#}]}}

device-shares:
  effect: {ResourceClaim: shareID}
  Node: *node
  DeviceClass: {spec: {}}
  ResourceSlice:
    metadata: {name: OWN-#}
    spec:
      <<: &local {driver: OWN.test, nodeName: OWN-0, pool: {name: p#, generation: 1, resourceSliceCount: 1}}
      devices*:
        - name: d#
          allowMultipleAllocations: true
          capacity*: {c#: {value: "100", requestPolicy: {default: "1", validRange: {min: "1", step: "1"}}}}
          bindingConditions: [Attached]
          bindingFailureConditions: [Failed]
  ResourceClaim:
    spec: {devices: {requests*: [{name: r#, exactly: {deviceClassName: OWN, capacity: {requests*: {c#: "1"}}}}]}}
  Pod: {metadata: *many, spec: {<<: *remote, resourceClaims: [{name: c, resourceClaimName: a0}]}}

extended-resources:
  effect: {Pod: extendedResourceClaimStatus}
  Node: *node
  DeviceClass: {metadata: {name: OWN-#}, spec: {extendedResourceName: OWN.test/r#, config*: *opaque}}
  ResourceSlice: {metadata: {name: OWN-#}, spec: {<<: *local, devices*: [{name: d#}]}}
  Pod:
    metadata: *many
    spec:
      <<: *remote
      initContainers*: [{<<: *container, name: i#, resources: {limits: {OWN.test/r0: "1"}}}]
      containers*: [{<<: *container, resources: {limits*: {OWN.test/r#: "1"}}}]
  ResourceQuota: {spec: {hard*: {requests.OWN.test/r#: "100000"}}}
