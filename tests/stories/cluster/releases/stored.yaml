# Objects that the previous release accepts, and for which the newer API has stricter rules, other defaults or another version.
{apiVersion: v1, kind: Namespace, metadata: {name: stored}}
---
apiVersion: v1
kind: PodTemplate
metadata: {name: leading-zeros, namespace: stored}
template:
  spec:
    containers: [{name: hello, image: coracle.local/hello}]
    hostAliases: [{ip: 192.000.002.007, hostnames: [legacy]}]
    dnsConfig: {nameservers: ["::ffff:192.0.2.53"]}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: gated, namespace: stored}}
---
apiVersion: v1
kind: Pod
metadata: {name: gated, namespace: stored}
spec:
  serviceAccountName: gated
  schedulingGates: [{name: example.test/never}]
  hostAliases: [{ip: 192.000.002.007, hostnames: [legacy]}]
  resources: {requests: {cpu: 20m}, limits: {memory: 64Mi}}
  containers: [{name: hello, image: coracle.local/hello, resources: {limits: {cpu: 10m}}}]
  volumes: [{name: dropped, projected: {sources: [{clusterTrustBundle: {name: roots, path: roots.pem}}]}}]
---
apiVersion: v1
kind: Service
metadata: {name: host-bits, namespace: stored}
spec:
  type: LoadBalancer
  loadBalancerClass: example.test/none
  loadBalancerSourceRanges: [192.0.2.7/24]
  ports: [{port: 80}]
---
apiVersion: v1
kind: Endpoints
metadata: {name: mapped, namespace: stored}
subsets: [{addresses: [{ip: "::ffff:192.0.2.7"}], ports: [{port: 80}]}]
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: empty, namespace: stored}, addressType: IPv4, endpoints: []}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: host-bits, namespace: stored}
spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 192.0.2.7/24}}]}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: unused, namespace: stored}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disks.example.test}, spec: {}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: idle, namespace: stored}
spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}, maxReplicas: 2}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: all, namespace: stored}, spec: {minAvailable: 1, selector: {}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: suspended, namespace: stored}
spec: {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: hello, image: coracle.local/hello}]}}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu.example.test}, spec: {}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: gpus}
spec:
  driver: gpu.example.test
  allNodes: true
  pool: {name: all, generation: 1, resourceSliceCount: 1}
  devices: [{name: first, capacity: {memory: {value: 1Gi}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpu, namespace: stored}
spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu.example.test}}]}}
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: reserved.static.k8s.io}
spec:
  reinvocationPolicy: Never
  matchConstraints: {resourceRules: [{apiGroups: [example.test], apiVersions: [v1], operations: [CREATE], resources: [gauges]}]}
  mutations: [{patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'add', path: '/level', value: 1}]"}}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gauges.example.test}
spec:
  group: example.test
  scope: Cluster
  names: {kind: Gauge, plural: gauges}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, properties: {level: {type: integer, format: int32}}}}
---
apiVersion: example.test/v1
kind: Gauge
metadata: {name: overflowing}
level: 3000000000
