# A small k3s, reduced to the fields that the conversion reads. The uid of an object is KIND-NAME.
- {apiVersion: v1, kind: Namespace, metadata: {name: kube-system, annotations: {defaults.coracle.io/failover: "false"}}}
- {apiVersion: v1, kind: Node, metadata: {name: one}, spec: {podCIDR: 10.42.7.0/24}, status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}}
- apiVersion: apps/v1
  kind: Deployment
  metadata:
    name: coredns
    namespace: kube-system
    annotations: &addon {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: coredns}
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: dns, namespace: kube-system, ownerReferences: [{uid: Deployment-coredns, controller: true}]}}
- {apiVersion: v1, kind: Pod, metadata: {name: dns, namespace: kube-system, ownerReferences: [{uid: ReplicaSet-dns, controller: true}]}}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: coredns, namespace: kube-system, annotations: *addon}, data: {Corefile: "errors\nforward . 192.0.2.53"}}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: coredns, namespace: default, annotations: *addon}, spec: {replicas: 2}}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1beta1.metrics.k8s.io, annotations: {<<: *addon, objectset.rio.cattle.io/owner-name: metrics-apiservice}}
  spec: {group: metrics.k8s.io, version: v1beta1, service: {name: metrics-server, namespace: kube-system, port: 443}}
- {apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: traefik, namespace: kube-system}, spec: {chart: "https://k3s/static/charts/traefik-38.tgz"}}
- apiVersion: v1
  kind: Service
  metadata: {name: traefik, namespace: kube-system, annotations: &traefik {meta.helm.sh/release-name: traefik, meta.helm.sh/release-namespace: kube-system}}
  spec: {type: LoadBalancer, clusterIP: 10.43.0.80, clusterIPs: [10.43.0.80], selector: {a: b}, ports: [{port: 80, nodePort: 30080}]}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}
- {apiVersion: v1, kind: Endpoints, metadata: {name: traefik, namespace: kube-system}}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik, annotations: *traefik}, spec: {controller: traefik.io/ingress-controller}}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: traefik, namespace: kube-system, annotations: *traefik, ownerReferences: [{uid: Deployment-coredns}]}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: a, namespace: blog}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: b, namespace: default}}
- {apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: shop, namespace: default, generation: 3}, spec: {chart: shop}}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: helm-install-shop, namespace: default, labels: {helmcharts.helm.cattle.io/chart: shop}}
  status: {conditions: [{type: Complete, status: "True"}]}
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: local-path-config, namespace: kube-system}
  data: {config.json: '{"nodePathMap": [{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": ["/storage"]}]}'}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: data, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}}
  spec:
    local: {path: /storage/default/data}
    nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [one]}]}]}}
- apiVersion: v1
  kind: Secret
  metadata: {name: password, namespace: default, finalizers: [example.com/keep], deletionTimestamp: "2026-01-01T00:00:00Z"}
  data: {key: bm90LWZvci10aGUtZGlzaw==}
