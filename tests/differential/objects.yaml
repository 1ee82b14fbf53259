# Kinds and fields that public manifests rarely have.
apiVersion: v1
kind: List
items:
  - apiVersion: certificates.k8s.io/v1
    kind: ClusterTrustBundle
    metadata: {name: "example.org:signer:roots"}
    spec:
      signerName: example.org/signer
      trustBundle: |
        -----BEGIN CERTIFICATE-----
        MIIBOjCB7aADAgECAhQBCWWaV9GpcH2uayGEM+XFcZ02DTAFBgMrZXAwEjEQMA4G
        A1UEAwwHZXhhbXBsZTAgFw0yNjEyMzExNDA0MjlaGA8yMTI2MTIwNzE0MDQyOVow
        EjEQMA4GA1UEAwwHZXhhbXBsZTAqMAUGAytlcAMhAAWSDIwQsmyN4Hq8OKIA+Vz7
        dK5njSNzr6JSnxVGgYedo1MwUTAdBgNVHQ4EFgQUgLAF4AN8FWPDPtEIUuoUoUT4
        GfYwHwYDVR0jBBgwFoAUgLAF4AN8FWPDPtEIUuoUoUT4GfYwDwYDVR0TAQH/BAUw
        AwEB/zAFBgMrZXADQQBi1VfMHTbhAZxnmIg4CPWJCbMATtOChc8oRwLSQHGUVjky
        PmQmyeSvFCZUgFM6mCTDSDcUg0KLR/1cq8RBszYC
        -----END CERTIFICATE-----
  - apiVersion: certificates.k8s.io/v1
    kind: PodCertificateRequest
    metadata: {name: request}
    spec:
      signerName: example.org/signer
      podName: web
      podUID: a
      serviceAccountName: default
      serviceAccountUID: b
      nodeName: node
      nodeUID: c
      maxExpirationSeconds: 7200
      unverifiedUserAnnotations: {example.org/a: b}
      stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEABZIMjBCybI3gerw4ogD5XPt0rmeNI3OvolKfFUaBh52gADAFBgMrZXADQQAGSB3D0A+lmi3yF5jxsefI+3Wzt7Glt8mfOmupDza70fYfOnvYPsN30HL4t4U82QXx3kjEZMlXBe+1Q/H0BrIG
  - apiVersion: storagemigration.k8s.io/v1
    kind: StorageVersionMigration
    metadata: {name: migration}
    spec: {resource: {group: node.k8s.io, resource: runtimeclasses}}
  - apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicy
    metadata: {name: label}
    spec:
      reinvocationPolicy: Never
      matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
      mutations:
        - {patchType: ApplyConfiguration, applyConfiguration: {expression: 'Object{metadata: Object.metadata{labels: {"a": "b"}}}'}}
        - {patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/spec/hostname"}]'}}
  - apiVersion: admissionregistration.k8s.io/v1
    kind: MutatingAdmissionPolicyBinding
    metadata: {name: label}
    spec: {policyName: label}
  - apiVersion: resource.k8s.io/v1
    kind: DeviceTaintRule
    metadata: {name: broken}
    spec: {deviceSelector: {driver: gpu.example.org, pool: pool, device: half}, taint: {key: broken, value: fan, effect: NoSchedule}}
  - apiVersion: resource.k8s.io/v1
    kind: DeviceClass
    metadata: {name: gpu}
    spec: {extendedResourceName: example.org/gpu}
  - apiVersion: resource.k8s.io/v1
    kind: ResourceSlice
    metadata: {name: counters}
    spec:
      driver: gpu.example.org
      pool: &pool {name: pool, generation: 1, resourceSliceCount: 2}
      allNodes: true
      sharedCounters: [{name: card, counters: {memory: {value: 8Gi}}}]
  - apiVersion: resource.k8s.io/v1
    kind: ResourceSlice
    metadata: {name: devices}
    spec:
      driver: gpu.example.org
      pool: *pool
      perDeviceNodeSelection: true
      devices:
        - name: half
          nodeName: node
          consumesCounters: [{counterSet: card, counters: {memory: {value: 4Gi}}}]
          taints: [{key: hot, effect: NoSchedule}]
          bindsToNode: true
          bindingConditions: [Attached]
          bindingFailureConditions: [Failed]
          allowMultipleAllocations: true
          capacity: {memory: {value: 4Gi, requestPolicy: {default: 1Gi, validRange: {min: 1Gi, max: 3Gi, step: 1Gi}}}}
  - apiVersion: resource.k8s.io/v1
    kind: ResourceClaim
    metadata: {name: share}
    spec:
      devices:
        requests:
          - name: gpu
            exactly: {deviceClassName: gpu, capacity: {requests: {memory: 1Gi}}, tolerations: [{key: hot, operator: Exists, effect: NoSchedule}]}
        constraints: [{distinctAttribute: gpu.example.org/card}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: certified}
    spec:
      resources: {requests: {cpu: "1"}}
      securityContext: {seLinuxChangePolicy: MountOption}
      containers:
        - {name: c, image: "web:1", restartPolicy: Never, restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]}
      volumes:
        - name: identity
          projected:
            sources:
              - clusterTrustBundle: {signerName: example.org/signer, labelSelector: {matchLabels: {a: b}}, optional: true, path: roots}
              - podCertificate: {signerName: example.org/signer, keyType: ED25519, maxExpirationSeconds: 7200, credentialBundlePath: bundle, userAnnotations: {example.org/a: b}}
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: parallel}
    spec:
      serviceName: 1st
      updateStrategy: {rollingUpdate: {maxUnavailable: 2}}
      selector: {matchLabels: {app: parallel}}
      template: {metadata: {labels: {app: parallel}}, spec: {containers: [{name: c, image: "web:1"}]}}
  - apiVersion: batch/v1
    kind: Job
    metadata: {name: suspended}
    spec:
      suspend: true
      template: {spec: {restartPolicy: Never, nodeSelector: {a: b}, containers: [{name: c, image: "job:1", resources: {limits: {cpu: "1"}}}]}}
  - apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: zero}
    spec:
      minReplicas: 0
      maxReplicas: 3
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}
      metrics: [{type: External, external: {metric: {name: queue}, target: {type: Value, value: "1"}}}]
  - apiVersion: v1
    kind: Service
    metadata: {name: 1st}
    spec: {externalIPs: [192.0.2.9], ports: [{port: 80}]}
  - apiVersion: storage.k8s.io/v1
    kind: CSIDriver
    metadata: {name: disk.example.org}
    spec: {preventPodSchedulingIfMissing: true}
  - apiVersion: storage.k8s.io/v1
    kind: CSINode
    metadata: {name: node}
    spec: {drivers: [{name: disk.example.org, nodeID: node}]}
  - apiVersion: storage.k8s.io/v1
    kind: VolumeAttachment
    metadata: {name: attachment}
    spec: {attacher: disk.example.org, nodeName: node, source: {persistentVolumeName: disk}}
  - apiVersion: node.k8s.io/v1
    kind: RuntimeClass
    metadata: {name: sandboxed}
    handler: runsc
  - apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: PriorityLevelConfiguration
    metadata: {name: queued}
    spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {queues: 16}}}}
