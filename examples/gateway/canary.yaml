# Version 2 gets 10 percent of the requests, and all requests with the header `x-user: beta`.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: payment
spec:
  host: payment
  subsets:
  - name: v1
    labels: {version: v1}
  - name: v2
    labels: {version: v2}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts: [payment]
  http:
  - match:
    - headers: {x-user: {exact: beta}}
    route:
    - destination: {host: payment, subset: v2}
  - route:
    - destination: {host: payment, subset: v1}
      weight: 90
    - destination: {host: payment, subset: v2}
      weight: 10
