# Publishes the Service of web.yaml under a host name. Replace the name with one that leads to your nodes.
# With --acme-email on the servers, the certificate is issued into the Secret and renewed. Without it, the certificate is self-signed.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
spec:
  tls:
    - hosts: [shop.example.com]
      secretName: shop-tls
  rules:
    - host: shop.example.com
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: web
                port:
                  name: http
