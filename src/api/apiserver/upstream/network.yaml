- collection: /api/v1/namespaces/default/services
  object: {metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
  create:
    - spec: {clusterIP: None, sessionAffinity: ClientIP, externalIPs: [192.0.2.1], externalName: example.org, trafficDistribution: PreferClose}
    - spec: {externalIPs: [127.0.0.1], loadBalancerSourceRanges: [odd], loadBalancerClass: a, trafficDistribution: Odd}
    - spec: {ports: [{name: a, port: 80, appProtocol: /h2}, {name: a, port: 80}]}
    - spec: {type: NodePort, ports: [{port: 80, nodePort: 80}]}
    - metadata: {annotations: {service.kubernetes.io/topology-aware-hints: auto}}
  steps:
    - [merge /status, &address {status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}}]

- collection: /api/v1/namespaces/default/services
  object:
    metadata: {name: public}
    spec: {type: LoadBalancer, externalTrafficPolicy: Local, healthCheckNodePort: 30001, ports: [{name: http, port: 80, nodePort: 30002}]}
  update:
    - spec: {healthCheckNodePort: null, ports: [{name: http, port: 8080}]}
    - spec: {healthCheckNodePort: 30003, loadBalancerClass: example.org/other}
    - spec: {allocateLoadBalancerNodePorts: false, loadBalancerSourceRanges: [10.0.0.0/8, "2001:DB8::/64"]}
  steps:
    - [merge /status, {status: {loadBalancer: {ingress: [{ip: odd, ipMode: Odd}]}}}]
    - [merge /status, *address]
    - [merge, {spec: {type: ClusterIP}}]

- collection: /api/v1/namespaces/default/services
  object: {metadata: {name: taken}, spec: {type: NodePort, ports: [{port: 80, nodePort: 30004}]}}

- collection: /api/v1/namespaces/default/services
  object: {metadata: {name: second}, spec: {ports: [{port: 80}]}}
  create: [spec: {type: NodePort, ports: [{port: 80, nodePort: 30004}]}]

- collection: /api/v1/namespaces/default/endpoints
  object: {metadata: {name: outside}, subsets: [{addresses: [{ip: "2001:DB8::1"}], ports: [{port: 80}]}]}

- collection: /apis/discovery.k8s.io/v1/namespaces/default/endpointslices
  object: {metadata: {name: outside}, addressType: FQDN, endpoints: [{addresses: [example.org]}]}
  update: [metadata: {labels: {a: b}}]

- collection: /apis/networking.k8s.io/v1/namespaces/default/ingresses
  object:
    metadata: {name: web, annotations: {kubernetes.io/ingress.class: edge}}
    spec: {defaultBackend: &backend {service: {name: web, port: {number: 80}}}}
  create:
    - spec: {defaultBackend: null}
    - spec: {rules: [{http: {paths: [{backend: *backend}, {pathType: Prefix, backend: *backend}]}}]}

- collection: /apis/discovery.k8s.io/v1/namespaces/default/endpointslices
  object: {metadata: {name: hosts}, addressType: IPv4, endpoints: [{addresses: [10.0.0.1], deprecatedTopology: {a: b}}]}
  create: [endpoints: [{addresses: [10.0.0.1], hostname: "", nodeName: A}]]

- collection: /apis/networking.k8s.io/v1/namespaces/default/ingresses
  object: {metadata: {name: served}, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
  steps: [[merge /status, {status: {loadBalancer: {ingress: [{hostname: example.org}, {ip: "2001:DB8::1"}]}}}]]

- collection: /api/v1/namespaces/default/services
  object: {metadata: {name: 1st}, spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{port: 80}]}}
  create:
    - metadata: {name: a.b}
    - spec: {externalIPs: [192.0.2.1]}
    - spec: {externalIPs: [192.0.2.01, "::ffff:192.0.2.1"]}
    - spec: {loadBalancerIP: 192.0.2.01}
    - spec: {loadBalancerSourceRanges: [010.0.0.0/8, 10.0.0.1/8]}
  steps: [[merge /status, {status: {loadBalancer: {ingress: [{ip: 192.0.2.01}]}}}]]

- collection: /apis/networking.k8s.io/v1/namespaces/default/networkpolicies
  object: {metadata: {name: ranges}, spec: {podSelector: {}}}
  create:
    - spec: {ingress: [{from: [{ipBlock: {cidr: 10.0.0.1/8, except: [10.01.0.0/16]}}]}]}
    - spec: {ingress: [{from: [{ipBlock: {}}]}, {ports: [{port: 80, endPort: 79}]}]}

- collection: /apis/discovery.k8s.io/v1/namespaces/default/endpointslices
  object: {metadata: {name: strict}, addressType: IPv4}
  create:
    - endpoints: [{addresses: []}, {addresses: [010.0.0.1]}]
    - endpoints: [{addresses: ["::ffff:10.0.0.1"]}]
    - addressType: Odd
  update: [addressType: IPv6]
