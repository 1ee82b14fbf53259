# Through the ingress controller and the proxy. No Service has endpoints, so a request that passes all filters gets 503.
ingress:
  effect: {proxy: 503}
  Service:
    metadata:
      annotations:
        traefik.ingress.kubernetes.io/service.sticky.cookie: "true"
        traefik.ingress.kubernetes.io/service.sticky.cookie.name*: c
    spec: {ports*: [{name: p#, port: NUMBER}]}
  EndpointSlice:
    metadata: {labels: {kubernetes.io/service-name: a0}}
    addressType: IPv4
    ports: [{name: p0, port: 8080}]
    endpoints*: [{addresses: [ADDRESS], conditions: {ready: false, serving: false}}]
  Ingress:
    metadata: {name: a#}
    spec:
      rules*:
        - &rule
          host: h#.OWN.test
          http: {paths*: [{path: /#, pathType: Prefix, backend: &backend {service: {name: a0, port: {number: 8080}}}}]}

ingress-tls:
  effect: {proxy: 503}
  Service: &service {spec: {ports: [{port: 8080}]}}
  Secret: &certificate {type: kubernetes.io/tls, stringData: {tls.crt*: CERTIFICATE, tls.key: PRIVATE_KEY, ca.crt*: CERTIFICATE}}
  Ingress:
    metadata:
      name: a#
      annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS, nginx.ingress.kubernetes.io/proxy-ssl-secret: a0}
    spec: {tls*: [{hosts*: [h#.OWN.test], secretName: a0}], rules: [*rule]}

ingress-annotations:
  effect: {proxy: 401}
  Service: *service
  Secret: &users {stringData: {auth*: "u#:{SHA}AAAAAAAAAAAAAAAAAAAAAAAAAAA=\n"}}
  Ingress:
    metadata:
      name: a#
      annotations:
        coracle.io/share-hosts-with*: n#,
        nginx.ingress.kubernetes.io/auth-type: basic
        nginx.ingress.kubernetes.io/auth-secret: a0
        nginx.ingress.kubernetes.io/auth-realm*: r
        nginx.ingress.kubernetes.io/denylist-source-range*: ADDRESS,
        nginx.ingress.kubernetes.io/enable-cors: "true"
        nginx.ingress.kubernetes.io/cors-allow-origin*: https://o#.test,
    spec: {rules*: [*rule]}

ingress-patterns:
  effect: {proxy: 503}
  Service: *service
  Ingress:
    metadata: {name: a#, annotations: {nginx.ingress.kubernetes.io/rewrite-target*: /$1}}
    spec:
      rules: [{host: h0.OWN.test, http: {paths*: [{path: /PATTERN#(.*), pathType: ImplementationSpecific, backend: *backend}]}}]

middlewares:
  effect: {proxy: 401}
  Service: *service
  Secret: *users
  Middleware-auth: {metadata: {name: auth}, spec: {basicAuth: {secret: a0}}}
  Middleware-headers: {metadata: {name: headers}, spec: {headers: {customRequestHeaders*: {X-#: v}}}}
  Middleware-rewrite: {metadata: {name: rewrite}, spec: {replacePathRegex: {regex: PATTERN(.*), replacement*: $1}}}
  Middleware-chain: {spec: {chain: {middlewares*: [{name: rewrite}, {name: headers}, {name: auth}]}}}
  Ingress:
    metadata: {name: a#, annotations: {traefik.ingress.kubernetes.io/router.middlewares*: "OWN-a0@kubernetescrd,"}}
    spec: {rules: [*rule]}

routers:
  effect: {proxy: 401}
  Service: *service
  Secret: *users
  Middleware: {spec: {basicAuth: {secret: a0}}}
  MiddlewareTCP: {spec: {ipAllowList: {sourceRange*: [10.0.0.0/8]}}}
  ServersTransportTCP: {spec: {proxyProtocol: {version: 2}}}
  TraefikService: {spec: {mirroring: {name: a0, port: 8080, mirrors*: [{name: a0, port: 8080, percent: 1}]}}}
  IngressRoute:
    metadata: {name: a#}
    spec: {routes*: [{match: "Host(`h#.OWN.test`)", middlewares*: [{name: a0}], services*: [{kind: TraefikService, name: a0}]}]}
  IngressRouteTCP:
    metadata: {name: a#}
    spec: {tls: {passthrough: true}, routes*: [{match: "HostSNI(`t#.OWN.test`)", middlewares*: [{name: a0}], services*: [{name: a0, port: 8080, serversTransport: a0}]}]}

routers-tls:
  effect: {proxy: 503}
  Service: *service
  Secret: *certificate
  ServersTransport: {spec: {rootCAsSecrets*: [a0], certificatesSecrets: [a0]}}
  TLSOption: {spec: {clientAuth: {clientAuthType: VerifyClientCertIfGiven, secretNames*: [a0]}}}
  TLSStore: {metadata: {name: default}, spec: {certificates*: [{secretName: a0}]}}
  IngressRoute:
    metadata: {name: a#}
    spec:
      tls: {secretName: a0, options: {name: a0}}
      routes*: [{match: "Host(`h#.OWN.test`)", services*: [{name: a0, port: 8080, scheme: https, serversTransport: a0}]}]
  Ingress: {spec: {rules: [*rule]}}

classes:
  effect: {Gateway: "reason: Accepted"}
  IngressClass: {spec: {controller: coracle.io/ingress}}
  GatewayClass: {spec: {controllerName: coracle.io/ingress}}
  Ingress: {metadata: {name: a#}, spec: {ingressClassName: OWN, rules: [*rule]}}
  Gateway:
    metadata: {name: a#}
    spec: {gatewayClassName: OWN, listeners: [&listener {name: l#, port: 80, protocol: HTTP, hostname: h#.OWN.test}]}

http-routes:
  effect: {proxy: 503}
  Service: *service
  Gateway: &gateway {spec: {gatewayClassName: coracle, listeners*: [*listener]}}
  HTTPRoute:
    metadata: {name: a#}
    spec:
      parentRefs: [{name: a0}]
      rules*:
        - matches*: [{path: {type: RegularExpression, value: /PATTERN#}}]
          filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set*: [{name: X-#, value*: v}]}}]
          backendRefs*: &backends [{name: a0, port: 8080}]

grpc-routes:
  effect: {GRPCRoute: "reason: Accepted"}
  Service: *service
  Gateway: *gateway
  GRPCRoute:
    metadata: {name: a#}
    spec:
      parentRefs: [{name: a0}]
      hostnames*: [h#.OWN.test]
      rules: [{matches*: [{headers: [{type: RegularExpression, name: X-0, value: PATTERN#}]}], backendRefs: *backends}]

gateway-tls:
  effect: {BackendTLSPolicy: "reason: Accepted"}
  Service: *service
  Secret: *certificate
  ConfigMap: {data: {ca.crt*: CERTIFICATE}}
  BackendTLSPolicy:
    spec:
      targetRefs: [{group: "", kind: Service, name: a0}]
      validation: {hostname: backend.test, caCertificateRefs*: [{group: "", kind: ConfigMap, name: a0}]}
  Gateway:
    spec:
      gatewayClassName: coracle
      listeners*: [{<<: *listener, port: 443, protocol: HTTPS, tls: {certificateRefs*: [{name: a0}]}}]
  HTTPRoute: {metadata: {name: a#}, spec: &route {parentRefs: [{name: a0}], rules: [{backendRefs*: *backends}]}}

grants:
  effect: {HTTPRoute: RefNotPermitted}
  ReferenceGrant:
    metadata: {name: a#}
    spec: {from*: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: n#}], to: [{group: "", kind: Service}]}
  Gateway: {spec: {gatewayClassName: coracle, listeners: [*listener], allowedListeners: {namespaces: {from: Same}}}}
  ListenerSet: {metadata: {name: a#}, spec: {parentRef: {name: a0}, listeners*: [{<<: *listener, hostname: s#.OWN.test}]}}
  HTTPRoute:
    metadata: {name: a#}
    spec: {parentRefs: [{name: a0}], rules: [{backendRefs*: [{namespace: default, name: bystander, port: 8080}]}]}

stream-routes:
  effect: {TLSRoute: "reason: Accepted"}
  Service: *service
  Gateway:
    spec:
      gatewayClassName: coracle
      listeners*:
        - {name: l#, port: NUMBER, protocol: TLS, tls: {mode: Passthrough}}
        - {name: tcp, port: 7000, protocol: TCP}
        - {name: udp, port: 7001, protocol: UDP}
  TLSRoute: {metadata: {name: a#}, spec: {<<: *route, hostnames*: [h#.OWN.test]}}
  TCPRoute: {spec: *route}
  UDPRoute: {spec: *route}
