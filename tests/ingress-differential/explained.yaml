# Differences that are intended. `case`, `request`, `field`, `reference` and `coracle` are regular expressions for the whole text.
# No entry can explain a request that reaches a backend only through Coracle.

- reason: Coracle counts a request's passes through its proxies, to end the loops that a tenant's ExternalName can form.
  case: .*
  field: (backend|auth|errors|mirror)\.header\.coracle-hops
  reference: \(absent\)
  coracle: 1
- reason: An ExternalName can lead back to a proxy, whose source ranges must still judge the client.
  case: traefik/values/ExternalName
  field: backend\.header\.coracle-clients
  reference: \(absent\)
  coracle: 10\.81\.29\.10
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
- reason: A route without its TLSOption or MiddlewareTCP is closed like any other. Traefik refuses at another step.
  case: traefik/invalid/(TLSOption .*|missing MiddlewareTCP)
  field: outcome
  reference: closed|421|404
  coracle: 503|negotiated|closed

# Requests that Coracle refuses.
- reason: digestAuth is not implemented, and closes its route.
  case: traefik/middleware/digestAuth
  field: outcome
  reference: 401
  coracle: 503
- reason: A backend whose certificate is refused is a bad gateway, as in nginx.
  case: traefik/(transport|manifest)/.*
  field: outcome
  reference: 500
  coracle: 502
- reason: A tenant's default TLSOption covers only its own hosts, so another server name is refused after the handshake.
  case: traefik/tls/default clientAuth.*
  request: .*server_name.*
  field: outcome
  reference: closed
  coracle: 421
- reason: Both refuse a client without a valid certificate. Coracle does so in the handshake, as for a TLSOption.
  case: nginx/mutual/.*
  request: (?!.*'client').*'tls'.*
  field: outcome
  reference: 400
  coracle: closed
- reason: A handshake for another name has requested no certificate, so the client must connect again (RFC 9110, 15.5.20).
  case: nginx/mutual/.*
  request: .*server_name.*
  field: outcome
  reference: 400|200 b
  coracle: 421
- reason: Backends disagree about these requests, so they could evade a protection (docs/ingress.md, "Requests").
  case: \w+/(ingress/protected path, (suffixes|escaped slashes)|message/(target, (hidden dots|null)|length and chunks))
  request: .*(;|%2F|%5C|%00|chunked).*
  field: outcome
  reference: 200 a|401
  coracle: 400
- reason: RFC 3986 forbids these characters in a target, browsers escape them, and hyper cannot represent them.
  case: \w+/message/target, (angle brackets|query with quotes|fragment)
  request: .*[<`"#].*
  field: outcome
  reference: 200 a
  coracle: 400
- reason: Both refuse a malformed request. Coracle does so while parsing, before a route selects the class.
  case: \w+/(message/(header, unknown coding|target, relative)|ingress/host 'user@.*)
  field: outcome
  reference: 404|501
  coracle: 400

# What backends receive.
- reason: A backend gets the path that the rules have matched (RFC 3986, 6.2.2). nginx matches that, but forwards the original.
  case: nginx/(message/target, .*|ingress/protected path, dots|auth/odd paths)
  request: GET \S*(/\.\.?(/|$)|%(2[dEe]|41|61|7E))\S*
  field: backend\.target|auth\.header\.x-(original-url|auth-request-redirect)
  reference: .+
  coracle: (http://CASE.example.test)?/([\w~/-]*|a\.b)
- reason: Only a trusted proxy may describe the client. Applications take these headers for the proxy's own.
  case: \w+/(message/header, .*|auth/forged origin)
  field: backend\.header\.(forwarded|x-forwarded-(user|prefix)|x-original-forwarded-(for|host))
  reference: .+
  coracle: \(absent\)
- reason: Headers for one hop follow RFC 9110, 7.6.1, and `Proxy` is removed (httpoxy). In each, Coracle agrees with the other reference.
  case: nginx/message/header, (named in Connection|TE|Proxy-Authorization)|traefik/message/(header, Proxy|100-continue)
  field: backend\.header\.(x-a|te|proxy-authorization|proxy|expect)
  reference: .+
  coracle: \(absent\)|trailers
- reason: An HTTP/1.1 request has one Cookie line (RFC 6265, 5.4).
  case: \w+/message/header, cookies
  field: backend\.header\.cookie
  reference: a=1\nb=2
  coracle: a=1; b=2
- reason: Frameworks know only http and https, so Traefik's users add a Middleware that replaces ws and wss.
  case: traefik/message/(WebSocket|declined upgrade)
  field: backend\.header\.x-forwarded-proto
  reference: wss?
  coracle: https?
- reason: The query is not changed, since it may be signed. Traefik replaces semicolons for the parser of Go.
  case: traefik/message/target, query with semicolon
  field: backend\.target
  reference: /\?a=1&b=2
  coracle: /\?a=1;b=2
- reason: X-Forwarded-Port is that of the client's URL, as in Traefik, which stays right behind a port forward.
  case: nginx/ingress/host .*:8080'
  field: backend\.header\.x-forwarded-port
  reference: 80
  coracle: 8080
- reason: hyper keeps only the spelling that it has parsed from HTTP/1, and capitalizes other names.
  case: nginx/message/header case.*
  field: backend\.spelling\..*
  reference: X-Real-IP|X-Request-ID
  coracle: X-Real-Ip|X-Request-Id
- reason: hyper keeps only the spelling that it has parsed from HTTP/1, and capitalizes other names.
  case: nginx/message/header case from HTTP/2
  field: backend\.spelling\..*
  reference: '[a-z-]+'
  coracle: ([A-Z][a-z]*-?)+
- reason: A POST whose length is known states it (RFC 9110, 8.6).
  case: 'nginx/(message/empty upload|auth/auth-method: POST)|traefik/auth/forwardBody: true'
  field: (backend|auth)\.header\.(content-length|transfer-encoding)
  reference: \(absent\)|chunked
  coracle: 0|100|\(absent\)
- reason: A prefix with a final slash makes no empty segment, which backends would read in different ways.
  case: traefik/middleware/addPrefix.*/v1/.
  field: backend\.target
  reference: /v1//.*
  coracle: /v1/(\w.*)?
- reason: Coracle applies a header setting that the reference ignores without notice.
  case: nginx/annotation/(x-forwarded-prefix.*|rewrite / to /)|traefik/middleware/.*featurePolicy.*
  field: backend\.header\.x-forwarded-prefix|client\.header\.feature-policy
  reference: \(absent\)
  coracle: /unused|/app|a

# What authentication servers and the servers of error pages receive.
- reason: These servers always get the true description of a request. nginx passes on what the client claims.
  case: nginx/(auth|manifest)/.*
  field: auth\.header\.x-(forwarded-(host|method|port|proto|scheme|uri)|original-uri|scheme)
  reference: \(absent\)|forged\.test|8443
  coracle: (?!forged)[\w.-]+\.[a-z]+|[A-Z]+|80|443|https?|/.*
- reason: These servers always get the client's address and port.
  case: traefik/(auth/(trustForwardHeader. false|authRequestHeaders.*)|(middleware|order)/.*errors.*|manifest/.*)
  field: auth\.header\.x-(real-ip|forwarded-port)|errors\.header\.x-forwarded-for
  reference: \(absent\)
  coracle: 10\.81\.29\.[12]0|80|443
- reason: The server of an error page gets the same description of the client as a backend.
  case: nginx/annotation/custom-http-errors
  field: errors\.header\.x-(real-ip|forwarded-(host|port|proto|scheme)|scheme)
  reference: \(absent\)
  coracle: 10\.81\.29\.[12]0|CASE\.example\.test|80|http
- reason: The HTTP client of Go adds headers of its own.
  case: traefik/(auth/authRequestHeaders|manifest/).*
  field: auth\.header\.(accept-encoding|user-agent)
  reference: gzip|Go-http-client/1\.1
  coracle: \(absent\)

# What clients receive.
- reason: The authentication server's cookie is sent with every status, so that an error page does not lose a refreshed session.
  case: nginx/auth/.*
  field: client\.header\.set-cookie
  reference: own=1|\(absent\)
  coracle: own=1\nsession=new|state=1
- reason: Clients ignore a challenge in a redirect, and some need a realm that is not empty.
  case: nginx/(auth/.*auth-signin.*|annotation/.*shop/users)
  field: client\.header\.www-authenticate
  reference: Bearer|Basic realm=""
  coracle: \(absent\)|Basic realm="Authentication Required"
- reason: Browsers refuse credentials with the origin `*`, and caches need Vary (Fetch standard, "CORS protocol").
  case: nginx/(annotation/enable-cors|manifest/).*
  field: client\.header\.vary
  reference: \(absent\)
  coracle: Origin
- reason: Browsers refuse credentials with the origin `*`, and caches need Vary (Fetch standard, "CORS protocol").
  case: 'nginx/annotation/enable-cors: true'
  field: client\.header\.access-control-allow-credentials
  reference: true
  coracle: \(absent\)
- reason: The redirect to HTTPS keeps a final slash, since the path without it is another resource.
  case: nginx/(ingress/TLS entry|manifest/.*)
  request: GET \S+/( .*)?
  field: client\.header\.location
  reference: https://.*[^/]
  coracle: https://.*/

# Defaults of ingress-nginx that only its ConfigMap can change, which Coracle does not read.
- reason: Browsers would keep HSTS for a year and for all subdomains, and no annotation turns it off.
  case: nginx/.*
  field: client\.header\.strict-transport-security
  reference: max-age=31536000; includeSubDomains
  coracle: \(absent\)
- reason: A name with an underscore is removed only if it is an alias of a header that the proxy sets.
  case: nginx/message/header, underscore
  field: backend\.header\.x_a
  reference: \(absent\)
  coracle: 1
