# The node answers DNS itself, and Cilium applies no ipBlock to a node's addresses.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: dns}
spec:
  endpointSelector: {matchLabels: {app: client}}
  egress: [{toEntities: [host], toPorts: [{ports: [{port: "53", protocol: ANY}]}]}]
