apiVersion: apps/v1
kind: Deployment
metadata:
  name: payment
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
spec:
  hosts: [payment]
  http:
  - match:
    - uri: {prefix: /api}
    route:
    - destination: {host: payment, subset: v3}
    fault:
      abort: {httpStatus: 503}
    mirror: {host: payement}
