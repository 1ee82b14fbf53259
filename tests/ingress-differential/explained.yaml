# Differences that are intended. `case`, `request`, `field`, `reference` and `coracle` are regular expressions for the whole text.
# No entry can explain a request that reaches a backend only through Coracle.

- reason: Coracle counts a request's passes through its proxies, to end the loops that a tenant's ExternalName can form.
  case: .*
  field: (backend|auth|errors|mirror)\.header\.coracle-hops
  reference: \(absent\)
  coracle: 1
- reason: X-Forwarded-Server is the name of Traefik's pod. Coracle's proxy is no pod.
  case: traefik/.*
  field: (backend|auth|errors|mirror)\.header\.x-forwarded-server
  reference: .+
  coracle: \(absent\)
- reason: Traefik drops a broken route, so that its requests can reach a less protected one. Coracle closes it.
  case: traefik/(invalid/.*|manifest/.*|ingress/backend (a:81|a:unknown|missing))
  field: outcome
  reference: 404( proxy)?
  coracle: 503( proxy)?
