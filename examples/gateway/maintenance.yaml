# The gateway returns a maintenance message to external clients. Internal traffic is not affected.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: payment
  annotations:
    kvstore/maintenance: down for maintenance, please try again at 8 o'clock
spec:
  hosts: [payment]
  http:
  - route:
    - destination: {host: payment, subset: v2}
