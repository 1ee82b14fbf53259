- collection: /api/v1/persistentvolumes
  object: {metadata: {name: disk}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, nfs: {server: s, path: /a}}}
  create:
    - metadata: {namespace: ignored, annotations: {volume.beta.kubernetes.io/mount-options: ro}}
    - spec: {nfs: null, cephfs: {monitors: [m]}, persistentVolumeReclaimPolicy: Recycle}
  update: [spec: {nfs: {path: /b}}]

- collection: /api/v1/namespaces/default/persistentvolumeclaims
  object: {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  create:
    - metadata: {annotations: {volume.beta.kubernetes.io/storage-class: fast}}
    - spec: {dataSource: {kind: PersistentVolumeClaim, name: other}}
  update: [spec: {resources: {requests: {storage: 2Gi}}}]

- collection: /apis/storage.k8s.io/v1/storageclasses
  object: {metadata: {name: fast}, provisioner: example.org/disk}
  create: [allowedTopologies: [{matchLabelExpressions: [{key: failure-domain.beta.kubernetes.io/zone, values: [a]}]}]]
  update: [{provisioner: example.org/other, parameters: {a: b}, reclaimPolicy: Retain}]

- collection: /apis/storage.k8s.io/v1/csidrivers
  object: {metadata: {name: disk.example.org}, spec: {tokenRequests: [{audience: a}]}}
  update: [spec: {requiresRepublish: true}]

- collection: /api/v1/persistentvolumes
  object:
    metadata: {name: local}
    spec:
      accessModes: [ReadWriteOnce]
      capacity: {storage: 1Gi}
      local: {path: /a}
      nodeAffinity: {required: {nodeSelectorTerms: [matchExpressions: [{key: beta.kubernetes.io/os, operator: Exists}]]}}
  create: [spec: {local: {path: ../a}, nodeAffinity: null}, spec: {hostPath: {path: /a}, capacity: {storage: -1Ki}}]
  update:
    - spec: {nodeAffinity: {required: {nodeSelectorTerms: [matchExpressions: [{key: kubernetes.io/os, operator: Exists}]]}}}
    - spec: {nodeAffinity: {required: {nodeSelectorTerms: [matchExpressions: [{key: kubernetes.io/arch, operator: Exists}]]}}}

- collection: /api/v1/namespaces/default/persistentvolumeclaims
  object: {metadata: {name: resized}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  steps: [["merge /status", {status: {capacity: {storage: "-1"}, allocatedResourceStatuses: {storage: Odd}}}]]

- collection: /apis/storage.k8s.io/v1/csinodes
  object: {metadata: {name: one}, spec: {drivers: [{name: disk, nodeID: a}]}}
  update: [spec: {drivers: [{name: disk, nodeID: b}]}, spec: {drivers: [{name: disk, nodeID: a, allocatable: {count: 1}}]}]
