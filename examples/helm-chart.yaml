# A Helm chart from an OCI registry. Editing this object upgrades the release, and deleting it uninstalls the release.
#   kubectl apply -f examples/helm-chart.yaml
#   kubectl -n kube-system wait helmchart/podinfo --for=condition=Ready --timeout=5m
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata:
  name: podinfo
  namespace: kube-system
spec:
  chart: oci://ghcr.io/stefanprodan/charts/podinfo
  version: 6.x
  targetNamespace: podinfo
  createNamespace: true
  values:
    replicaCount: 2
