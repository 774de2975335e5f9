# Routes the mesh's requests for api.example.com through a gateway, so that a firewall needs to allow only its host:
#   kvstore gateway run --listen http://0.0.0.0:8080 --open --label istio=egressgateway
#   kvstore mesh apply -f examples/gateway/egress.yaml
apiVersion: v1
kind: Service
metadata: {name: egress}
spec:
  selector: {istio: egressgateway}
  ports: [{port: 80, name: http}]
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: egress}
spec:
  selector: {istio: egressgateway}
  servers:
  - port: {number: 80, name: http, protocol: HTTP}
    hosts: [api.example.com]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: egress}
spec:
  hosts: [api.example.com]
  gateways: [mesh, egress]
  http:
  - match: [{gateways: [mesh]}]
    route: [{destination: {host: egress}}]
  - match: [{gateways: [egress]}]
    route: [{destination: {host: api.example.com}}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api}
spec:
  hosts: [api.example.com]
  ports: [{number: 80, name: http}]
  resolution: DNS
