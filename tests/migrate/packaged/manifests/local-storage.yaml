apiVersion: v1
kind: ServiceAccount
metadata: {name: local-path-provisioner-service-account, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: local-path-provisioner-bind}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: local-path-provisioner-service-account, namespace: kube-system}]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local-path, annotations: {defaultVolumeType: local, storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
---
# The provisioner requires these keys. Coracle deletes no volume whose teardown script does more than remove the folder.
apiVersion: v1
kind: ConfigMap
metadata: {name: local-path-config, namespace: kube-system}
data:
  config.json: '{"nodePathMap": [{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": ["%{DEFAULT_LOCAL_STORAGE_PATH}%"]}]}'
  helperPod.yaml: |
    kind: Pod
    metadata: {name: helper-pod}
    spec: {containers: [{name: shell, image: "rancher/mirrored-library-busybox:1.37.0"}]}
  setup: mkdir -p -m 0777 $VOL_DIR
  teardown: rm -fr $VOL_DIR
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: local-path-provisioner, namespace: kube-system}
spec:
  selector: {matchLabels: &labels {app: local-path-provisioner}}
  template:
    metadata: {labels: *labels}
    spec:
      serviceAccountName: local-path-provisioner-service-account
      priorityClassName: system-node-critical
      containers:
        - name: local-path-provisioner
          image: rancher/local-path-provisioner:v0.0.34
          args: [start, --config, /settings/config.json]
          env: [{name: POD_NAMESPACE, value: kube-system}]
          volumeMounts: [{name: settings, mountPath: /settings}]
      volumes: [{name: settings, configMap: {name: local-path-config}}]
