apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: own}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: shop}
spec: {secretName: shop-tls, commonName: shop.test, dnsNames: [shop.test], privateKey: {algorithm: ECDSA}, issuerRef: {name: own}}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: strip}
spec: {stripPrefix: {prefixes: [/store]}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: shop}
spec:
  entryPoints: [websecure]
  tls: {secretName: shop-tls}
  routes:
    - kind: Rule
      match: Host(`shop.test`) && PathPrefix(`/store`)
      middlewares: [{name: strip}]
      services: [{name: web, port: 8080}]
