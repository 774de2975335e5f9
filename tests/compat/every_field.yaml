# Uses every supported field at least once. Proxies must accept the resulting configuration.
# FOLDER is replaced with a directory of certificates.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: requests}
spec:
  hosts: [requests]
  gateways: [mesh]
  exportTo: ["*"]
  http:
  - name: matched
    match:
    - name: strings
      uri: {exact: /a}
      ignoreUriCase: true
      headers: {x-a: {exact: a}, x-b: {prefix: b}, x-c: {regex: "c+"}, x-d: {}, ":path": {prefix: /}}
      withoutHeaders: {x-e: {exact: a}, x-f: {prefix: b}, x-g: {regex: "c+"}, x-h: {}}
      method: {exact: GET}
      authority: {exact: requests}
      scheme: {exact: http}
      queryParams: {a: {exact: ""}, b: {prefix: b}, c: {regex: "c+"}, d: {}}
      port: 8080
      sourceLabels: {app: order}
      sourceNamespace: shop
      statPrefix: strings
    - name: prefixes
      uri: {prefix: /b}
      method: {prefix: P}
      authority: {prefix: r}
      scheme: {prefix: h}
      gateways: [mesh]
    - name: expressions
      uri: {regex: "(?i)/c/[^/]+"}
      method: {regex: "GET|POST"}
      authority: {regex: ".*"}
      scheme: {regex: "https?"}
    route:
    - destination: {host: requests, subset: v1, port: {number: 8080}}
      weight: 90
      headers:
        request: {set: {x-s: "%REQ(x-user)%"}, add: {x-a: a}, remove: [x-r]}
        response: {set: {x-s: s}, add: {x-a: "100%%"}, remove: [x-r]}
    - {destination: {host: requests, subset: v2}, weight: 10}
    timeout: 1h30m
    retries:
      attempts: 3
      perTryTimeout: 2s
      retryOn: "5xx,gateway-error,reset,reset-before-request,connect-failure,retriable-4xx,\
        refused-stream,retriable-headers,envoy-ratelimited,http3-post-connect-failure,cancelled,\
        deadline-exceeded,internal,resource-exhausted,unavailable,503,418"
      backoff: 100ms
      retryRemoteLocalities: true
      retryIgnorePreviousHosts: true
    fault:
      delay: {fixedDelay: 1ms, percentage: {value: 0.1}}
      abort: {httpStatus: 418, percentage: {value: 12.5}}
    mirrors:
    - {destination: {host: requests, subset: v2, port: {number: 8080}}, percentage: {value: 5}}
    - {destination: {host: external}}
    corsPolicy:
      allowOrigins: [{exact: "https://a.b"}, {prefix: "https://a"}, {regex: "https://.*"}]
      allowMethods: [GET, "*"]
      allowHeaders: [x-a]
      exposeHeaders: [x-b]
      maxAge: 24h
      allowCredentials: true
      unmatchedPreflights: IGNORE
    headers:
      request: {set: {x-s: s, host: a.b}, add: {x-a: a}, remove: [x-r]}
      response: {set: {x-s: s}, add: {x-a: a}, remove: [x-r]}
  - match: [{uri: {prefix: /to/}}]
    redirect: {prefixRewrite: /from/, authority: a.b, scheme: https, port: 8443, redirectCode: 302}
  - {match: [{uri: {exact: /1}}], redirect: {uri: /2, derivePort: FROM_REQUEST_PORT}}
  - {match: [{uri: {exact: /2}}], redirect: {scheme: https, derivePort: FROM_PROTOCOL_DEFAULT}}
  - {match: [{uri: {exact: /303}}], redirect: {uri: /2, redirectCode: 303}}
  - {match: [{uri: {exact: /307}}], redirect: {uri: /2, redirectCode: 307}}
  - {match: [{uri: {exact: /3}}], directResponse: {status: 200, body: {string: fine}}}
  - {match: [{uri: {exact: /4}}], directResponse: {status: 599, body: {bytes: "/w=="}}}
  - match: [{uri: {prefix: /5/}}]
    rewrite: {uri: /, authority: a.b}
    route: [{destination: {host: requests}}]
    fault: {abort: {grpcStatus: UNAVAILABLE, percentage: {value: 1}}}
    mirror: {host: requests, subset: v1, port: {number: 8080}}
    mirrorPercentage: {value: 1}
  - match: [{uri: {prefix: /6/}}]
    rewrite: {uriRegexRewrite: {match: "^/6/(.*)", rewrite: '/\1'}}
    route: [{destination: {host: requests}}]
  - {match: [{uri: {prefix: /7}}], delegate: {name: others, namespace: shop}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: others}
spec:
  http: [{route: [{destination: {host: requests}}]}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: requests}
spec:
  host: requests
  exportTo: [.]
  trafficPolicy:
    loadBalancer:
      simple: ROUND_ROBIN
      warmup: {duration: 30s, minimumPercent: 20, aggression: 2}
      localityLbSetting: {enabled: true, failover: [{from: eu, to: us}]}
    connectionPool:
      tcp:
        maxConnections: 1
        connectTimeout: 1s
        tcpKeepalive: {probes: 3, time: 60s, interval: 10s}
        maxConnectionDuration: 1h
        idleTimeout: 0s
      http:
        http1MaxPendingRequests: 1
        http2MaxRequests: 1
        maxRequestsPerConnection: 1
        maxRetries: 1
        idleTimeout: 30s
        h2UpgradePolicy: UPGRADE
        maxConcurrentStreams: 10
        http2KeepAlive: {interval: 10s, timeout: 1s}
    outlierDetection:
      consecutive5xxErrors: 0
      consecutiveGatewayErrors: 3
      interval: 1s
      baseEjectionTime: 1s
      maxEjectionPercent: 100
      minHealthPercent: 50
      splitExternalLocalOriginErrors: true
      consecutiveLocalOriginFailures: 2
      outlierDetectionHttpErrorCodes: [500, 418]
    retryBudget: {percent: 12.5, minRetryConcurrency: 1, budgetInterval: 1s}
  subsets:
  - name: v1
    labels: {version: v1}
    trafficPolicy:
      loadBalancer: {consistentHash: {httpHeaderName: x-user, maglev: {tableSize: 65537}}}
      portLevelSettings:
      - port: {number: 8080}
        connectionPool: {http: {useClientProtocol: true}}
        loadBalancer:
          consistentHash:
            httpCookie: {name: a, ttl: 0s, path: /, attributes: [{name: SameSite, value: Strict}]}
            ringHash: {minimumRingSize: 2048}
  - {name: v2, labels: {version: v2}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: external}
spec:
  host: external
  workloadSelector: {matchLabels: {app: order}}
  trafficPolicy:
    loadBalancer:
      consistentHash: {useSourceIp: true}
      localityLbSetting: {distribute: [{from: "eu/*", to: {"eu/*": 80, us/a: 20}}]}
    tls:
      mode: MUTUAL
      clientCertificate: FOLDER/cert.pem
      privateKey: FOLDER/key.pem
      caCertificates: FOLDER/ca.pem
      caCrl: FOLDER/crl.pem
      subjectAltNames: [a.b, "spiffe://a/b", 10.0.0.1]
      sni: a.b
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: secretive}
spec:
  host: secretive
  workloadSelector: {matchLabels: {app: order}}
  trafficPolicy:
    loadBalancer:
      consistentHash: {httpQueryParameterName: user}
      localityLbSetting: {failoverPriority: [version=v1, topology.kubernetes.io/zone]}
    outlierDetection: {}
    tls: {mode: MUTUAL, credentialName: secret, sni: a.b}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: payment}
spec:
  host: payment
  trafficPolicy:
    loadBalancer: {consistentHash: {httpHeaderName: x-user, maglev: {tableSize: 65537}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: static}
spec:
  host: static.example.com
  trafficPolicy:
    connectionPool: {http: {useClientProtocol: true}}
    loadBalancer:
      consistentHash:
        httpCookie: {name: a, ttl: 0s, path: /, attributes: [{name: SameSite, value: Strict}]}
        ringHash: {minimumRingSize: 2048}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: careless}
spec:
  host: careless
  trafficPolicy:
    loadBalancer: {simple: RANDOM}
    tls: {mode: SIMPLE, insecureSkipVerify: true}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: static}
spec:
  hosts: [static.example.com]
  addresses: [10.1.1.1]
  exportTo: ["*"]
  location: MESH_INTERNAL
  resolution: STATIC
  subjectAltNames: [static.example.com]
  ports:
  - {number: 8080, name: http, protocol: HTTP, targetPort: 80}
  - {number: 9090, name: grpc, protocol: GRPC}
  endpoints:
  - address: 10.0.0.1
    ports: {http: 81}
    labels: {version: v1}
    locality: eu/a/b
    weight: 2
    serviceAccount: static
  - {address: "10.0.0.2"}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: chosen}
spec:
  hosts: [chosen.example.com]
  resolution: STATIC
  ports: [{number: 8080, name: http}]
  workloadSelector: {labels: {app: order}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: machines}
spec:
  hosts: [machines.example.com]
  location: MESH_INTERNAL
  resolution: STATIC
  ports: [{number: 8080, name: http}]
  workloadSelector: {labels: {app: machines}}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: machine}
spec:
  address: 10.0.0.3
  ports: {http: 81}
  labels: {app: machines}
  locality: eu/a/b
  weight: 2
  serviceAccount: machines
  network: office
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: named}
spec:
  hosts: [named.example.com]
  resolution: DNS_ROUND_ROBIN
  ports: [{number: 8080, name: http}]
  endpoints: [{address: localhost}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: any}
spec:
  hosts: ["*.example.org"]
  resolution: DYNAMIC_DNS
  ports: [{number: 80, name: http}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: file}
spec:
  hosts: [file.example.com]
  resolution: STATIC
  ports: [{number: 8080, name: http}]
  endpoints: [{address: "unix:///run/file.sock"}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: streams}
spec:
  hosts: [streams.example.com]
  resolution: DNS
  ports: [{number: 8080, name: tls, protocol: TLS}]
  endpoints: [{address: localhost}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: streams}
spec:
  hosts: [streams.example.com, "*.streams.example.com"]
  tls:
  - match:
    - sniHosts: [streams.example.com]
      port: 8080
      sourceLabels: {app: order}
      sourceNamespace: shop
    - {sniHosts: ["*.streams.example.com"], gateways: [mesh]}
    route:
    - {destination: {host: streams.example.com, port: {number: 8080}}, weight: 1}
    - {destination: {host: requests, subset: v1}, weight: 1}
  tcp:
  - match:
    - {port: 8080, sourceLabels: {app: order}, sourceNamespace: shop}
    - {gateways: [mesh]}
    route:
    - {destination: {host: streams.example.com, port: {number: 8080}}, weight: 1}
    - {destination: {host: requests, subset: v1}, weight: 1}
---
apiVersion: v1
kind: Service
metadata: {name: kubernetes}
spec:
  type: ClusterIP
  selector: {app: order}
  ports:
  - {name: web, port: 8080, protocol: TCP, appProtocol: http, targetPort: main}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: kubernetes-1, labels: {kubernetes.io/service-name: kubernetes}}
addressType: IPv6
ports: [{name: web, port: 3000, protocol: TCP, appProtocol: http}]
endpoints:
- addresses: ["::1"]
  conditions: {ready: true, serving: true, terminating: false}
  zone: a
  hostname: one
  nodeName: node
  targetRef: {kind: Pod, name: one}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: order}
spec:
  selector: {matchLabels: {app: order}}
  mtls: {mode: STRICT}
  portLevelMtls: {9090: {mode: PERMISSIVE}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: order}
spec:
  selector: {matchLabels: {app: order}}
  action: DENY
  rules:
  - from:
    - source:
        principals: ["*", cluster.local/*, "*/sa/order", cluster.local/ns/shop/sa/order]
        notPrincipals: [cluster.local/ns/shop/sa/cart]
        requestPrincipals: ["*", a/*, "*/b", a/b]
        notRequestPrincipals: [https://a/b]
        namespaces: [shop, "s*", "*p", "*"]
        notNamespaces: [other]
        trustDomains: [cluster.local, "c*"]
        notTrustDomains: [other]
        ipBlocks: [10.0.0.0/8, "::1"]
        notIpBlocks: [10.1.2.3]
        remoteIpBlocks: [10.0.0.0/8]
        notRemoteIpBlocks: [10.1.2.3]
    - source: {serviceAccounts: [order, shop/order], notServiceAccounts: [cart]}
    to:
    - operation:
        hosts: [a.b, "*.b", "a.*", "*"]
        notHosts: [c.d]
        ports: ["8080"]
        notPorts: ["9090"]
        methods: [GET, "P*"]
        notMethods: [DELETE]
        paths: [/a, /a*, "*/a", "*", "/u/{*}/x", "/f/{**}"]
        notPaths: [/b]
    when:
    - {key: "request.headers[x-a]", values: [a, "*"], notValues: [b*]}
    - {key: source.ip, values: [10.0.0.0/8]}
    - {key: remote.ip, values: [10.0.0.0/8]}
    - {key: source.namespace, values: [shop]}
    - {key: source.principal, values: [cluster.local/ns/shop/sa/order]}
    - {key: source.serviceAccount, values: [order, shop/order, "o*"]}
    - {key: source.trustDomain, values: [cluster.local]}
    - {key: request.auth.principal, values: [a/b]}
    - {key: request.auth.audiences, values: [a]}
    - {key: request.auth.presenter, values: [a]}
    - {key: "request.auth.claims[a][b]", values: [a]}
    - {key: destination.ip, values: [10.0.0.0/8]}
    - {key: destination.port, values: ["8080"]}
    - {key: connection.sni, values: [a.b, "*.b"]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: trial, annotations: {istio.io/dry-run: "true"}}
spec:
  rules: [{to: [{operation: {ports: ["8080"]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: marked}
spec:
  action: AUDIT
  rules: [{}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: deny-all}
spec: {}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: order}
spec:
  selector: {matchLabels: {app: order}}
  jwtRules:
  - issuer: https://a
    audiences: [a]
    jwksUri: http://127.0.0.1:9/keys
    timeout: 1s
    fromHeaders: [{name: x-token, prefix: "Token "}]
    fromParams: [token]
    fromCookies: [token]
    forwardOriginalToken: true
    outputPayloadToHeader: x-payload
    outputClaimToHeaders: [{header: x-sub, claim: sub}]
    spaceDelimitedClaims: [groups]
  - {issuer: https://b, jwksUri: "https://localhost:9/keys"}
  - {issuer: "https://c.invalid"}
  - issuer: https://c
    jwks: '{"keys": [{"kty": "oct", "k": "c2VjcmV0", "kid": "a", "alg": "HS256"}]}'
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: every}
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {number: 80, name: http, protocol: HTTP}
    name: web
    hosts: ["*.b.c", shop/a.example.com, ./b.example.com]
  - port: {number: 80, name: moved, protocol: HTTP2}
    hosts: [moved.example.com]
    tls: {httpsRedirect: true}
  - port: {number: EDGE_PORT, name: bound, protocol: GRPC}
    bind: 127.0.0.1
    hosts: ["*"]
  - port: {number: 443, name: files, protocol: HTTPS}
    hosts: [a.b.c]
    tls:
      mode: MUTUAL
      serverCertificate: FOLDER/cert.pem
      privateKey: FOLDER/key.pem
      caCertificates: FOLDER/ca.pem
      caCrl: FOLDER/crl.pem
      subjectAltNames: [a.b, "spiffe://a/b", 10.0.0.1]
      verifyCertificateSpki: ["47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU="]
      verifyCertificateHash: [e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855]
      minProtocolVersion: TLSV1_2
      maxProtocolVersion: TLSV1_3
      cipherSuites:
      - ECDHE-ECDSA-AES128-GCM-SHA256
      - ECDHE-RSA-AES128-GCM-SHA256
      - ECDHE-ECDSA-AES256-GCM-SHA384
      - ECDHE-RSA-AES256-GCM-SHA384
      - ECDHE-ECDSA-CHACHA20-POLY1305
      - ECDHE-RSA-CHACHA20-POLY1305
      - ECDHE-ECDSA-AES128-SHA
      - ECDHE-RSA-AES128-SHA
      - ECDHE-ECDSA-AES256-SHA
      - ECDHE-RSA-AES256-SHA
      - AES128-GCM-SHA256
      - AES256-GCM-SHA384
      - AES128-SHA
      - AES256-SHA
  - port: {number: 443, name: two, protocol: HTTPS}
    hosts: [b.b.c]
    tls:
      mode: OPTIONAL_MUTUAL
      tlsCertificates: [{serverCertificate: FOLDER/cert.pem, privateKey: FOLDER/key.pem}]
      caCertificates: FOLDER/ca.pem
      insecureSkipVerify: true
  - port: {number: 443, name: secret, protocol: HTTPS}
    hosts: [c.b.c]
    tls: {mode: SIMPLE, credentialName: a}
  - port: {number: 443, name: secrets, protocol: TLS}
    hosts: [d.b.c]
    tls: {mode: SIMPLE, credentialNames: [a, b], caCertCredentialName: c}
  - port: {number: 443, name: mesh, protocol: HTTPS}
    hosts: [e.b.c]
    tls: {mode: ISTIO_MUTUAL}
  - port: {number: 443, name: passing, protocol: TLS}
    hosts: [f.b.c]
    tls: {mode: PASSTHROUGH}
  - port: {number: EDGE_TCP, name: tcp, protocol: TCP}
    hosts: ["*"]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: every
  annotations:
    kvstore/open: "a, b"
    kvstore/max-body: 1MB
    kvstore/key-parameter: api_key
    kvstore/key-header: apikey
    kvstore/limit: 100/second
    kvstore/limit-by-address: 20/minute
spec:
  hosts: ["*"]
  gateways: [every]
  http:
  - match: [{headers: {"@request.auth.claims[a][b]": {prefix: a}}, withoutHeaders: {"@request.auth.claims.c": {}}}]
    route: [{destination: {host: payment}}]
  - name: a
    route: [{destination: {host: payment}, weight: 1}, {destination: {host: order}, weight: 1}]
    mirror: {host: cart}
  tls: [{match: [{sniHosts: [f.b.c]}], route: [{destination: {host: payment}}]}]
  tcp: [{route: [{destination: {host: database}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: closed, annotations: {kvstore/maintenance: "100 % \"closed\""}}
spec:
  hosts: [cart]
  http: [{route: [{destination: {host: cart}}]}]
---
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {name: closed}
spec:
  workloadSelector: {labels: {app: closed}}
  outboundTrafficPolicy: {mode: REGISTRY_ONLY}
---
apiVersion: install.istio.io/v1alpha1
kind: IstioOperator
spec:
  meshConfig:
    rootNamespace: istio-system
    enableAutoMtls: true
    trustDomain: prod
    pathNormalization: {normalization: MERGE_SLASHES}
    trustDomainAliases: [old.local]
    outboundTrafficPolicy: {mode: ALLOW_ANY}
    defaultConfig: {gatewayTopology: {numTrustedProxies: 1}}
    defaultHttpRetryPolicy:
      attempts: 3
      perTryTimeout: 1s
      retryOn: connect-failure,503
      backoff: 10ms
      retryRemoteLocalities: true
      retryIgnorePreviousHosts: false
    extensionProviders:
    - name: by-grpc
      envoyExtAuthzGrpc:
        service: ext-authz.shop.svc.cluster.local
        port: 9000
        timeout: 1s
        failOpen: true
        statusOnError: "503"
        clearRouteCache: true
        includeRequestBodyInCheck: {maxRequestBytes: 10, allowPartialMessage: true, packAsBytes: true}
    - name: by-http
      envoyExtAuthzHttp:
        service: shop/ext-authz.example.com
        port: "8000"
        timeout: 1s
        failOpen: true
        statusOnError: "401"
        clearRouteCache: true
        includeRequestBodyInCheck: {maxRequestBytes: 10, allowPartialMessage: true, packAsBytes: true}
        pathPrefix: /check
        includeRequestHeadersInCheck: [x-a, "x-*", "*-a"]
        includeAdditionalHeadersInCheck: {x-b: "%REQ(x-a)%", x-c: 100%%}
        headersToUpstreamOnAllow: [x-a, "x-*"]
        headersToDownstreamOnAllow: [x-a, "*-a"]
        headersToDownstreamOnDeny: [x-a]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: asks-by-grpc}
spec:
  action: CUSTOM
  provider: {name: by-grpc}
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/order]}}]
    to: [{operation: {paths: [/a], ports: ["8080"]}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: asks-by-http}
spec:
  action: CUSTOM
  provider: {name: by-http}
  rules: [{to: [{operation: {paths: [/b]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: undefined-provider}
spec:
  action: CUSTOM
  provider: {name: undefined}
  rules: [{to: [{operation: {paths: [/c]}}]}]
