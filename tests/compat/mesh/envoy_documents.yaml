# Resources for the services in tests/compat/mesh/test_envoy.py, which replaces the uppercase placeholders.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: repeated}
spec:
  hosts: [repeated]
  http:
  - route: [{destination: {host: repeated}}]
    retries: {attempts: 3, retryOn: 5xx, backoff: 1ms}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: hurried}
spec:
  hosts: [hurried]
  http:
  - route: [{destination: {host: hurried}}]
    timeout: 100ms
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: split}
spec:
  hosts: [split]
  http:
  - match: [{headers: {x-user: {exact: beta}}}]
    route: [{destination: {host: split, subset: v2}}]
  - match: [{headers: {x-first: {}}}]
    route: [{destination: {host: split, subset: v1}}]
  - route:
    - {destination: {host: split, subset: v1}, weight: 90}
    - {destination: {host: split, subset: v2}, weight: 10}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: split}
spec:
  host: split
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: matched}
spec:
  hosts: [matched]
  http:
  - {match: [{uri: {exact: /one}}], directResponse: {status: 418, body: {string: exact}}}
  - {match: [{uri: {prefix: /api}}], directResponse: {status: 418, body: {string: prefix}}}
  - {match: [{uri: {regex: "/u/[a-z]+"}}], directResponse: {status: 418, body: {string: regex}}}
  - match: [{uri: {prefix: /ci}, ignoreUriCase: true}]
    directResponse: {status: 418, body: {string: any case}}
  - match: [{uri: {exact: /q}, queryParams: {k: {exact: ""}}}]
    directResponse: {status: 418, body: {string: empty parameter}}
  - match: [{uri: {exact: /p}, queryParams: {k: {}}}]
    directResponse: {status: 418, body: {string: parameter}}
  - {match: [{headers: {x-p: {}}}], directResponse: {status: 418, body: {string: present}}}
  - match: [{uri: {exact: /w}, withoutHeaders: {x-no: {exact: z}}}]
    directResponse: {status: 418, body: {string: without}}
  - {directResponse: {status: 418, body: {string: rest}}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: mirrored}
spec:
  hosts: [mirrored]
  http:
  - route: [{destination: {host: mirrored}}]
    mirror: {host: copies}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: broken}
spec:
  hosts: [broken]
  http:
  - fault: {abort: {httpStatus: 503, percentage: {value: 100}}}
    retries: {attempts: 3, retryOn: 5xx}
    route: [{destination: {host: broken}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: slow}
spec:
  hosts: [slow]
  http:
  - fault: {delay: {fixedDelay: 300ms, percentage: {value: 100}}}
    timeout: 100ms
    route: [{destination: {host: slow}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: moved}
spec:
  hosts: [moved]
  http:
  - match: [{uri: {prefix: /api/}}]
    rewrite: {uri: /, authority: pay.internal}
    route: [{destination: {host: moved}}]
  - match: [{uri: {exact: /exact}}]
    rewrite: {uri: /two}
    route: [{destination: {host: moved}}]
  - match: [{uri: {prefix: /u/}}]
    rewrite: {uriRegexRewrite: {match: "^/u/([^/]+)(/.*)$", rewrite: '\2/\1'}}
    route: [{destination: {host: moved}}]
  - match: [{uri: {exact: /old}}]
    redirect: {uri: /new, redirectCode: 308}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: called}
spec:
  hosts: [called]
  http:
  - match: [{authority: {prefix: called.shop}}]
    directResponse: {status: 418, body: {string: by its name}}
  - route: [{destination: {host: called}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: headers}
spec:
  hosts: [headers]
  http:
  - route: [{destination: {host: headers}}]
    headers:
      request: {set: {x-s: new, x-p: "100%%"}, add: {x-a: new}, remove: [x-r]}
      response: {set: {x-by: mesh}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: pages}
spec:
  hosts: [pages]
  http:
  - route: [{destination: {host: pages}}]
    corsPolicy:
      allowOrigins: [{exact: "https://shop.example.com"}]
      allowMethods: [GET]
      maxAge: 24h
      unmatchedPreflights: IGNORE
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: lost}
spec:
  hosts: [lost]
  http:
  - route: [{destination: {host: lost, subset: v3}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: hollow}
spec:
  hosts: [hollow]
  http:
  - route: [{destination: {host: hollow, subset: v9}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: hollow}
spec:
  host: hollow
  subsets: [{name: v9, labels: {version: v9}}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: outside}
spec:
  hosts: [api.example.com]
  resolution: DNS
  ports: [{number: 80, name: http, targetPort: HTTPS_PORT}]
  endpoints: [{address: localhost}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: outside}
spec:
  host: api.example.com
  trafficPolicy: {tls: {mode: SIMPLE, caCertificates: AUTHORITY}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: portly}
spec:
  hosts: [portly]
  http:
  - {match: [{port: 9090}], directResponse: {status: 200, body: {string: "9090"}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: ejecting}
spec:
  host: ejecting
  trafficPolicy:
    loadBalancer: {simple: ROUND_ROBIN}
    outlierDetection: {consecutive5xxErrors: 2, baseEjectionTime: 30s}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: limited}
spec:
  host: limited
  trafficPolicy:
    connectionPool: {tcp: {maxConnections: 1}, http: {http1MaxPendingRequests: 1}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: sticky}
spec:
  host: sticky
  trafficPolicy:
    loadBalancer: {consistentHash: {httpHeaderName: x-user}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: order}
spec:
  selector: {matchLabels: {app: order}}
  mtls: {mode: STRICT}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: allow}
spec:
  selector: {matchLabels: {app: order}}
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/order]}}]
    to: [{operation: {paths: [/api/*, "/users/{*}/orders", /tests.Shop/*]}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: deny}
spec:
  action: DENY
  rules:
  - to: [{operation: {paths: [/api/admin*]}}]
