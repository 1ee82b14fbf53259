# What Cilium's manual asks for on k3s without kube-proxy. The script adds k8sServiceHost.
kubeProxyReplacement: true
k8sServicePort: 6443
ipam: {operator: {clusterPoolIPv4PodCIDRList: [10.42.0.0/16]}}

# Both init containers enter the mount namespace of process 1, which is the machine's and not the host's.
cgroup: {autoMount: {enabled: false}, hostRoot: /run/node-cgroup}
sysctlfix: {enabled: false}

# Envoy is not in the image.
envoy: {enabled: false}
l7Proxy: false
