# The charts are those in images/charts. Coracle recognizes a packaged chart by the path of its URL.
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: traefik-crd, namespace: kube-system}
spec: {chart: "https://%{KUBERNETES_API}%/static/charts/traefik-crd-38.0.201+up38.0.2.tgz"}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: traefik, namespace: kube-system}
spec: {chart: "https://%{KUBERNETES_API}%/static/charts/traefik-38.0.201+up38.0.2.tgz"}
