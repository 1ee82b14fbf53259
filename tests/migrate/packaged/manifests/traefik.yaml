# The charts are those in images/charts. As in k3s, the variable in their URLs is not substituted.
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: traefik-crd, namespace: kube-system}
spec:
  chart: https://%{KUBERNETES_API}%/static/charts/traefik-crd-38.0.201+up38.0.2.tgz
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: traefik, namespace: kube-system}
spec:
  chart: https://%{KUBERNETES_API}%/static/charts/traefik-38.0.201+up38.0.2.tgz
  set: {global.systemDefaultRegistry: ""}
  valuesContent: |
    image: {repository: rancher/mirrored-library-traefik, tag: "3.6.7"}
    deployment: {podAnnotations: {prometheus.io/port: "8082", prometheus.io/scrape: "true"}}
    priorityClassName: system-cluster-critical
    providers: {kubernetesIngress: {publishedService: {enabled: true}}}
    service: {ipFamilyPolicy: PreferDualStack}
    tolerations:
      - {key: CriticalAddonsOnly, operator: Exists}
      - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
