# Finds targets as the ServiceMonitors of kube-prometheus do. Kubelets come from their Nodes: the operator that would list them in a
# Service does not run here.
global: {scrape_interval: 2s}
scrape_configs:
- job_name: apiserver
  scheme: https
  tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt, server_name: kubernetes}
  authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
  kubernetes_sd_configs: [{role: endpoints}]
  relabel_configs: [{source_labels: [__meta_kubernetes_service_label_component], action: keep, regex: apiserver}]
- job_name: control-plane
  scheme: https
  tls_config: &self-signed {insecure_skip_verify: true}
  authorization: *token
  kubernetes_sd_configs: [{role: endpoints}]
  relabel_configs:
  - {source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_endpoint_port_name], action: keep, regex: kube-system;https-metrics}
  - {source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_name], target_label: job}
- job_name: kubelet
  scheme: https
  tls_config: *self-signed
  authorization: *token
  kubernetes_sd_configs: [{role: node}]
- job_name: cadvisor
  scheme: https
  metrics_path: /metrics/cadvisor
  tls_config: *self-signed
  authorization: *token
  kubernetes_sd_configs: [{role: node}]
- job_name: dns
  kubernetes_sd_configs: [{role: endpoints}]
  relabel_configs:
  - {source_labels: [__meta_kubernetes_service_label_k8s_app, __meta_kubernetes_endpoint_port_name], action: keep, regex: kube-dns;metrics}
