# Objects that work together. custom.rs varies those of every section but the first.
common:
  - kind: Service
    metadata: &a {namespace: shop, name: a, generation: 1, creationTimestamp: &time "2026-01-01T00:00:00Z"}
    spec: {ports: [{name: http, port: 80}, {name: tls, port: 443}]}
  - kind: Service
    metadata: &bystander {namespace: other, name: bystander}
    spec: {ports: [{port: 80}]}
  - kind: Ingress
    metadata: *bystander
    spec:
      ingressClassName: coracle
      rules:
        - host: bystander.test
          http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: bystander, port: {number: 80}}}}]}

gateway:
  - kind: GatewayClass
    metadata: {name: a}
    spec: {controllerName: coracle.io/ingress}
    status:
      conditions: &conditions
        - {type: Accepted, status: "False", reason: Pending, message: m, observedGeneration: 1, lastTransitionTime: *time}
  - kind: Gateway
    metadata: *a
    spec:
      gatewayClassName: a
      listeners:
        - {name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: Same}}}
        - {name: tls, port: 443, protocol: TLS, hostname: tls.test, tls: {mode: Passthrough}, allowedRoutes: {kinds: [{kind: TLSRoute}]}}
    status:
      addresses: [{type: IPAddress, value: 192.0.2.1}]
      conditions: *conditions
      listeners: [{name: http, attachedRoutes: 1, conditions: *conditions}]
  - kind: HTTPRoute
    metadata: *a
    spec:
      parentRefs: [&parent {name: a, sectionName: http, port: 80}]
      hostnames: [http.test]
      rules:
        - matches: [{path: {type: PathPrefix, value: /a}, method: GET, headers: [{name: a, value: b}], queryParams: [{name: a, value: b}]}]
          timeouts: {request: 10s, backendRequest: 5s}
          filters:
            - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: b}], remove: [c]}}
            - {type: URLRewrite, urlRewrite: {hostname: b.test, path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}}
            - {type: RequestMirror, requestMirror: {backendRef: {name: a, port: 80}, fraction: {numerator: 1, denominator: 2}}}
            - {type: CORS, cors: {allowOrigins: ["https://b.test"], maxAge: 5}}
          backendRefs: [{name: a, port: 443, weight: 2}, {group: "", kind: Service, namespace: other, name: bystander, port: 80}]
        - filters: [{type: RequestRedirect, requestRedirect: {scheme: https, port: 8443, statusCode: 301}}]
    status: {parents: [{parentRef: *parent, controllerName: coracle.io/ingress, conditions: *conditions}]}
  - kind: GRPCRoute
    metadata: *a
    spec:
      parentRefs: [{name: a}]
      hostnames: [grpc.test]
      rules: [{matches: [{method: {type: Exact, service: a, method: b}}], backendRefs: [{name: a, port: 80}]}]
  - kind: TLSRoute
    metadata: *a
    spec: {parentRefs: [{name: a}], hostnames: [tls.test], rules: [{backendRefs: [{name: a, port: 80, weight: 1}]}]}
  - kind: ReferenceGrant
    metadata: *bystander
    spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}], to: [{group: "", kind: Service, name: bystander}]}
  - kind: BackendTLSPolicy
    metadata: *a
    spec:
      targetRefs: [{group: "", kind: Service, name: a, sectionName: tls}]
      validation: {hostname: b.test, wellKnownCACertificates: System}
    status: {ancestors: [{ancestorRef: {name: a}, controllerName: coracle.io/ingress, conditions: *conditions}]}

traefik:
  - kind: IngressRoute
    metadata: *a
    spec:
      entryPoints: [websecure]
      tls: {options: {name: a}}
      routes:
        - match: Host(`http.test`) && PathPrefix(`/a`)
          priority: 5
          middlewares: [{name: a, namespace: shop}]
          services:
            - {name: a, port: 443, scheme: https, weight: 2, serversTransport: a, sticky: {cookie: {name: c, maxAge: 5}}}
            - {kind: TraefikService, name: a}
  - kind: TraefikService
    metadata: *a
    spec: {mirroring: {name: a, port: http, maxBodySize: 100, mirrors: [{name: a, port: 80, percent: 5}]}}
  - kind: Middleware
    metadata: *a
    spec: {chain: {middlewares: [{name: rate}, {name: allow}, {name: headers}, {name: retry}, {name: buffer}, {name: path}]}}
  - {kind: Middleware, metadata: {namespace: shop, name: rate}, spec: {rateLimit: {average: 5, burst: 5, period: 1m}}}
  - {kind: Middleware, metadata: {namespace: shop, name: allow}, spec: {ipAllowList: {sourceRange: [10.0.0.0/8], rejectStatusCode: 404}}}
  - {kind: Middleware, metadata: {namespace: shop, name: headers}, spec: {headers: {stsSeconds: 5, frameDeny: true, customRequestHeaders: {a: b}}}}
  - {kind: Middleware, metadata: {namespace: shop, name: retry}, spec: {retry: {attempts: 2, initialInterval: 1}}}
  - {kind: Middleware, metadata: {namespace: shop, name: buffer}, spec: {buffering: {maxRequestBodyBytes: 100}}}
  - {kind: Middleware, metadata: {namespace: shop, name: path}, spec: {replacePathRegex: {regex: /a(.*), replacement: /b$1}}}
  - {kind: ServersTransport, metadata: *a, spec: {serverName: b.test, forwardingTimeouts: {dialTimeout: 5s, responseHeaderTimeout: 5}}}
  - {kind: TLSOption, metadata: *a, spec: {minVersion: VersionTLS12, alpnProtocols: [h2], clientAuth: {clientAuthType: NoClientCert}}}
  - {kind: TLSStore, metadata: {namespace: shop, name: default}, spec: {certificates: [{secretName: a}]}}
  - kind: IngressRouteTCP
    metadata: *a
    spec:
      entryPoints: [websecure]
      tls: {passthrough: true}
      routes: [{match: HostSNI(`tls.test`), priority: 5, middlewares: [{name: a}], services: [{name: a, port: 443, weight: 2, serversTransport: a}]}]
  - {kind: MiddlewareTCP, metadata: *a, spec: {inFlightConn: {amount: 5}}}
  - {kind: ServersTransportTCP, metadata: *a, spec: {proxyProtocol: {version: 2}}}

helm:
  - kind: HelmChart
    metadata: *a
    spec: {chart: a, repo: "https://charts.test", version: "1", targetNamespace: b, timeout: 1m, backOffLimit: 1, set: {a: b}}
    status: {jobName: a, conditions: [{type: Ready, status: "False", reason: Installing, message: m, lastTransitionTime: *time}]}
  - kind: HelmChartConfig
    metadata: {namespace: kube-system, name: traefik}
    spec:
      values:
        additionalArguments: [--entrypoints.web.transport.respondingTimeouts.readTimeout=5s]
        env: [{name: A, value: b}]
        logs: {access: {enabled: true, format: json}}
        ports:
          web: {forwardedHeaders: {trustedIPs: [10.0.0.0/8]}}
          extra: {port: 9000, exposedPort: 9000, expose: {default: true}}
        service: {spec: {externalTrafficPolicy: Local}}
        tlsOptions: {default: {minVersion: VersionTLS12}}
