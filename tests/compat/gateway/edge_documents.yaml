apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  servers:
  - port: {number: 80, name: http, protocol: HTTP}
    hosts: ["*.example.com"]
  - port: {number: 80, name: moved, protocol: HTTP}
    hosts: [old.example.org]
    tls: {httpsRedirect: true}
  - port: {number: 443, name: https, protocol: HTTPS}
    hosts: [shop.example.com, old.example.org]
    tls: {mode: SIMPLE, serverCertificate: FOLDER/shop.pem, privateKey: FOLDER/shop.key}
  - port: {number: 443, name: mutual, protocol: HTTPS}
    hosts: [pay.example.com]
    tls:
      mode: MUTUAL
      serverCertificate: FOLDER/shop.pem
      privateKey: FOLDER/shop.key
      caCertificates: FOLDER/ca.pem
  - port: {number: TCP_PORT, name: tcp, protocol: TCP}
    hosts: ["*"]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: shop, annotations: {kvstore/open: "true"}}
spec:
  hosts: [shop.example.com, pay.example.com]
  gateways: [edge]
  http:
  - match: [{headers: {x-canary: {exact: "yes"}}}, {headers: {cookie: {regex: "(.*; )?canary=1(;.*)?"}}}]
    route: [{destination: {host: canary}}]
  - match: [{uri: {exact: /old}}]
    redirect: {uri: /new, redirectCode: 308}
  - match: [{uri: {prefix: /api/}}]
    rewrite: {uri: /v2/}
    route: [{destination: {host: payment}}]
    headers: {request: {set: {x-from: edge}}, response: {set: {x-by: edge}}}
  - match: [{headers: {"@request.auth.claims[role]": {exact: staff}}}]
    directResponse: {status: 218, body: {string: welcome}}
  - route: [{destination: {host: payment}}]
    corsPolicy: {allowOrigins: [{exact: "https://www.example.com"}], allowMethods: [GET]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: small, annotations: {kvstore/open: "true", kvstore/max-body: 10kB}}
spec:
  hosts: [small.example.com]
  gateways: [edge]
  http: [{route: [{destination: {host: payment}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: closed, annotations: {kvstore/maintenance: "back at 8"}}
spec:
  hosts: [closed.example.com]
  gateways: [edge]
  http: [{route: [{destination: {host: payment}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: hurried, annotations: {kvstore/open: "true"}}
spec:
  hosts: [hurried.example.com]
  gateways: [edge]
  http: [{route: [{destination: {host: payment}}], timeout: 200ms}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: narrow, annotations: {kvstore/open: "true"}}
spec:
  hosts: [narrow.example.com]
  gateways: [edge]
  http: [{match: [{uri: {prefix: /a}}], route: [{destination: {host: payment}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: busy, annotations: {kvstore/open: "true"}}
spec:
  hosts: [busy.example.com]
  gateways: [edge]
  http: [{route: [{destination: {host: payment, subset: busy}}]}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: busy}
spec:
  host: payment
  subsets:
  - name: busy
    trafficPolicy:
      connectionPool: {tcp: {maxConnections: 1}, http: {http1MaxPendingRequests: 1}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: streams}
spec:
  hosts: ["*"]
  gateways: [edge]
  tcp: [{match: [{port: TCP_PORT}], route: [{destination: {host: echo}}]}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: tokens}
spec:
  selector: {matchLabels: {app: gateway}}
  jwtRules:
  - {issuer: "https://login.example.com", jwks: 'KEYS', outputClaimToHeaders: [{header: x-user, claim: sub}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: admin}
spec:
  selector: {matchLabels: {istio: ingressgateway}}
  action: DENY
  rules:
  - to: [{operation: {paths: ["/admin*"], ports: ["80", "443"]}}]
    from: [{source: {notRequestPrincipals: ["*"]}}]
