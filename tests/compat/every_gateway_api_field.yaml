# Uses every Gateway API field at least once.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: any}
spec: {controllerName: example.com/any, description: for all}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: any
  infrastructure: {labels: {istio: ingressgateway}}
  allowedListeners:
    namespaces:
      from: Selector
      selector:
        matchLabels: {kubernetes.io/metadata.name: shop}
        matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: In, values: [shop, far]}
        - {key: kubernetes.io/metadata.name, operator: Exists}
  tls:
    frontend:
      default:
        validation:
          mode: AllowInsecureFallback
          caCertificateRefs: [{group: "", kind: ConfigMap, name: clients, namespace: shop}]
      perPort:
      - port: EDGE_TLS
        tls: {validation: {caCertificateRefs: [{group: "", kind: ConfigMap, name: clients}]}}
  listeners:
  - name: http
    port: 80
    protocol: HTTP
    hostname: "*.example.com"
    allowedRoutes:
      namespaces:
        from: Selector
        selector:
          matchLabels: {kubernetes.io/metadata.name: shop}
          matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [far]}]
      kinds: [{group: gateway.networking.k8s.io, kind: HTTPRoute}, {kind: GRPCRoute}]
  - name: https
    port: EDGE_TLS
    protocol: HTTPS
    hostname: a.example.com
    tls:
      mode: Terminate
      certificateRefs: [{group: "", kind: Secret, name: a, namespace: shop}]
  - {name: passed, port: EDGE_TLS, protocol: TLS, hostname: b.example.com, tls: {mode: Passthrough}}
  - {name: tcp, port: EDGE_TCP, protocol: TCP}
  - {name: udp, port: EDGE_TCP, protocol: UDP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: more}
spec:
  parentRef: {group: gateway.networking.k8s.io, kind: Gateway, name: edge, namespace: shop}
  listeners:
  - name: more
    port: 80
    protocol: HTTP
    hostname: more.example.com
    allowedRoutes:
      namespaces:
        from: Selector
        selector:
          matchLabels: {kubernetes.io/metadata.name: shop}
          matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: [shop]}]
      kinds: [{group: gateway.networking.k8s.io, kind: HTTPRoute}]
  - name: secure
    port: EDGE_TLS
    protocol: HTTPS
    hostname: more.example.com
    tls:
      mode: Terminate
      certificateRefs: [{group: "", kind: Secret, name: a, namespace: shop}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: requests}
spec:
  parentRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge, namespace: shop, port: 80}
  - {group: gateway.networking.k8s.io, kind: ListenerSet, name: more, sectionName: more}
  - {group: "", kind: Service, name: requests}
  hostnames: [shop.example.com, "*.more.example.com", more.example.com]
  rules:
  - name: all
    matches:
    - path: {type: PathPrefix, value: /a}
      method: GET
      headers: [{name: x-a, value: "[a-z]+", type: RegularExpression}]
      queryParams: [{name: a, value: b, type: Exact}]
    filters:
    - type: RequestHeaderModifier
      requestHeaderModifier:
        set: [{name: x-set, value: 100%}]
        add: [{name: x-add, value: a}]
        remove: [x-gone]
    - type: ResponseHeaderModifier
      responseHeaderModifier:
        set: [{name: x-set, value: a}]
        add: [{name: x-add, value: a}]
        remove: [x-gone]
    - type: URLRewrite
      urlRewrite:
        hostname: inside.example.com
        path: {type: ReplacePrefixMatch, replacePrefixMatch: /}
    - type: RequestMirror
      requestMirror:
        backendRef: {group: "", kind: Service, name: order, namespace: shop, port: 8080}
        percent: 10
    - type: RequestMirror
      requestMirror:
        backendRef: {name: cart, port: 8080}
        fraction: {numerator: 1, denominator: 3}
    - type: CORS
      cors:
        allowOrigins: ["https://*.example.com", "https://a.example.com:*"]
        allowCredentials: true
        allowMethods: [GET, "*"]
        allowHeaders: ["*"]
        exposeHeaders: [x-a]
        maxAge: 60
    backendRefs:
    - group: ""
      kind: Service
      name: payment
      namespace: shop
      port: 8080
      weight: 3
      filters:
      - type: RequestHeaderModifier
        requestHeaderModifier:
          set: [{name: x-set, value: a}]
          add: [{name: x-add, value: a}]
          remove: [x-gone]
      - type: ResponseHeaderModifier
        responseHeaderModifier:
          set: [{name: x-set, value: a}]
          add: [{name: x-add, value: a}]
          remove: [x-gone]
    - {name: order, port: 8080, weight: 1}
    - {name: secret, namespace: far, port: 8080, weight: 1}
    timeouts: {request: 5s, backendRequest: 1s}
    retry: {codes: [500, 503], attempts: 3, backoff: 50ms}
  - matches: [{path: {type: PathPrefix, value: /old}}]
    filters:
    - type: RequestRedirect
      requestRedirect:
        scheme: https
        hostname: a.example.com
        path: {type: ReplacePrefixMatch, replacePrefixMatch: /}
        port: 443
        statusCode: 307
  - matches: [{path: {type: PathPrefix, value: /older}}]
    filters:
    - type: RequestRedirect
      requestRedirect: {path: {type: ReplaceFullPath, replaceFullPath: /}}
  - matches: [{path: {type: RegularExpression, value: "/u/[0-9]+"}}]
    filters:
    - type: URLRewrite
      urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: "/u\\1"}}
    backendRefs: [{name: payment, port: 8080}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: calls}
spec:
  parentRefs:
  - {name: edge, sectionName: https, port: EDGE_TLS, group: gateway.networking.k8s.io, kind: Gateway}
  - {group: "", kind: Service, name: calls, namespace: shop}
  hostnames: [a.example.com]
  rules:
  - name: all
    matches:
    - method: {type: RegularExpression, service: "shop[.].+", method: "(Buy|Sell)"}
      headers: [{name: x-a, value: a, type: Exact}]
    - {method: {service: shop.Payment}}
    filters:
    - type: RequestHeaderModifier
      requestHeaderModifier:
        set: [{name: x-set, value: a}]
        add: [{name: x-add, value: a}]
        remove: [x-gone]
    - type: ResponseHeaderModifier
      responseHeaderModifier:
        set: [{name: x-set, value: a}]
        add: [{name: x-add, value: a}]
        remove: [x-gone]
    - type: RequestMirror
      requestMirror:
        backendRef: {group: "", kind: Service, name: order, namespace: shop, port: 8080}
        percent: 10
    - type: RequestMirror
      requestMirror: {backendRef: {name: cart, port: 8080}, fraction: {numerator: 1, denominator: 3}}
    backendRefs:
    - group: ""
      kind: Service
      name: payment
      namespace: shop
      port: 8080
      weight: 3
      filters:
      - type: RequestHeaderModifier
        requestHeaderModifier:
          set: [{name: x-set, value: a}]
          add: [{name: x-add, value: a}]
          remove: [x-gone]
      - type: ResponseHeaderModifier
        responseHeaderModifier:
          set: [{name: x-set, value: a}]
          add: [{name: x-add, value: a}]
          remove: [x-gone]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: passed}
spec:
  parentRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge, namespace: shop, port: EDGE_TLS}
  - {name: edge, sectionName: passed}
  hostnames: [b.example.com]
  rules:
  - name: all
    backendRefs:
    - {group: "", kind: Service, name: payment, namespace: shop, port: 8080, weight: 1}
    - {name: payment, namespace: far, port: 8080, weight: 1}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: connections}
spec:
  parentRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge, namespace: shop, port: EDGE_TCP}
  - {name: edge, sectionName: tcp}
  - {group: "", kind: Service, name: database}
  rules:
  - name: all
    backendRefs:
    - {group: "", kind: Service, name: payment, namespace: shop, port: 8080, weight: 0}
---
apiVersion: gateway.networking.k8s.io/v1
kind: UDPRoute
metadata: {name: datagrams}
spec:
  parentRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge, namespace: shop, port: EDGE_TCP}
  - {name: edge, sectionName: udp}
  rules:
  - name: all
    backendRefs:
    - {group: "", kind: Service, name: payment, namespace: shop, port: 8080, weight: 1}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: a, namespace: far}
spec:
  from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}]
  to: [{group: "", kind: Service, name: payment}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: payment}
spec:
  targetRefs: [{group: "", kind: Service, name: payment, sectionName: main}]
  validation:
    hostname: inside.example.com
    caCertificateRefs: [{group: "", kind: ConfigMap, name: inside, namespace: shop}]
    subjectAltNames:
    - {type: Hostname, hostname: inside.example.com}
    - {type: URI, uri: "spiffe://a/b"}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: order}
spec:
  targetRefs: [{group: "", kind: Service, name: order}]
  validation: {hostname: inside.example.com, wellKnownCACertificates: System}
---
# Fields that status reports as invalid.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: tuned}
spec:
  controllerName: example.com/any
  parametersRef: {group: "", kind: ConfigMap, name: a, namespace: shop}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: tuned}
spec:
  gatewayClassName: tuned
  addresses: [{type: IPAddress, value: 127.0.0.1}]
  infrastructure: {parametersRef: {group: "", kind: ConfigMap, name: a, namespace: shop}}
  listeners: [{name: sctp, port: 9, protocol: SCTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: extended}
spec:
  parentRefs: [{name: edge}]
  hostnames: [httproute.example.com]
  rules:
  - filters: [{type: ExtensionRef, extensionRef: {group: example.com, kind: Filter, name: a}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: extended}
spec:
  parentRefs: [{name: edge}]
  hostnames: [grpcroute.example.com]
  rules:
  - filters: [{type: ExtensionRef, extensionRef: {group: example.com, kind: Filter, name: a}}]
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: a}}
spec: {finalizers: [kubernetes]}
