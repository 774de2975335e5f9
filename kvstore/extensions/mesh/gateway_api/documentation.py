"""Generates the Gateway API reference from the schema tables.

Run `python -m kvstore.extensions.mesh.gateway_api.documentation docs/reference/gateway-api.md` to
regenerate the page. A test checks that it is current.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvstore.extensions.mesh.documentation import limitations, table_row, tables
from kvstore.extensions.mesh.gateway_api.features import FEATURES
from kvstore.extensions.mesh.gateway_api.schema import KINDS, SCHEMA

_INTRODUCTION: Final = """\
# Gateway API reference

`kvstore mesh apply` accepts unmodified Kubernetes
[Gateway API](https://gateway-api.sigs.k8s.io) resources (`gateway.networking.k8s.io`, v1.6)
alongside [Istio's](mesh-resources.md). Both configure sidecars, gateways and proxyless gRPC, and
`mesh lint`, `mesh diff` and `mesh explain` cover both. This example defines a canary in the mesh
and a host for external clients:

```yaml
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: payment}
spec:
  parentRefs: [{group: "", kind: Service, name: payment}]
  rules:
  - backendRefs:
    - {name: payment-v1, port: 8080, weight: 90}
    - {name: payment-v2, port: 8080, weight: 10}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  gatewayClassName: any
  listeners: [{name: http, port: 80, protocol: HTTP, hostname: "*.example.com"}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{name: web}]
  hostnames: [shop.example.com]
  rules: [{backendRefs: [{name: payment, port: 8080}]}]
```

`payment-v1` and `payment-v2` are registered services, or
[Services](mesh-resources.md#service) that select `version: v1` and `v2`.

| kind | at gateways | in the mesh |
|---|---|---|
| [Gateway](#kubernetesgateway), [ListenerSet](#listenerset) | yes | |
| [HTTPRoute](#httproute), [GRPCRoute](#grpcroute) | yes | yes, with a Service as parent |
| [TLSRoute](#tlsroute) | yes, passthrough or terminated | all connections to a Service |
| [TCPRoute](#tcproute) | yes | all connections to a Service |
| [UDPRoute](#udproute) | yes | no; UDP bypasses sidecars |
| [ReferenceGrant](#referencegrant) | yes | not needed |
| [BackendTLSPolicy](#backendtlspolicy) | yes | use a DestinationRule with `tls` |
| [GatewayClass](#gatewayclass) | stored; all classes are served | |

## Precedence

A request goes to the listener with the most specific hostname. Among that listener's routes, the
most specific hostname wins, then the most specific match, and then the oldest route. The
[status](gateway-status.md) of a route shows whether it is attached to a listener.

If a route and a VirtualService have the same service or host, the [rules for two
VirtualServices](mesh-resources.md#precedence) decide, and `mesh lint` reports the conflict.

A route for a service in another namespace applies only to callers in the route's namespace. For
those callers, it overrides the service's own routes.

## Security policies

If the `targetRefs` of an AuthorizationPolicy or a RequestAuthentication name a Gateway, the policy
applies to that Gateway's ports and hostnames. A listener without a hostname covers all requests on
its port, including those for Istio Gateways and built-in host names.

If two Gateways have the same hostname on one port, the policies of both apply. If their hostnames
only overlap, the DENY and CUSTOM policies of both apply. The token issuers then come from the
Gateway with the more specific hostname, and so do the ALLOW policies if it has any. To separate
Gateways completely, serve each with its own `kvstore gateway run --gateway NAME`.

## Backends

A backend exists if a [Service](mesh-resources.md#service), a ServiceEntry or a WorkloadEntry
declares it, or if it has a registered instance. It continues to exist while its last instance is in
the [history](service-registry.md#history), for up to seven days. Each backend gets its share of the
traffic, even if that share fails:

| backend | HTTPRoute | GRPCRoute | TCPRoute, TLSRoute | UDPRoute |
|---|---|---|---|---|
| does not exist, or lacks a ReferenceGrant | 500 | `UNAVAILABLE` | connection closed | dropped |
| exists, but has no ready endpoint | 503 | `UNAVAILABLE` | connection closed | dropped |

If a route names a port that the backend lacks, the traffic goes to the instances' main port, or to
the Service's only port. `mesh lint` warns if the backend has several ports.

A `Hostname` backend without a ServiceEntry is resolved through DNS. Requests get 503 if that
fails, and 500 if the gateway
[does not trust the route's namespace](gateway.md#share-a-gateway-between-teams).
A UDPRoute can have up to 16 backends.

## Namespace selectors

`allowedRoutes` and `allowedListeners` with `from: Selector` match the labels of
[Namespace](mesh-resources.md#namespace) resources:

```yaml
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {gateway-access: public}}
```

Every namespace also has the label `kubernetes.io/metadata.name`, which is always its name. When
labels change, running gateways attach and detach routes immediately. Labels control which users can
publish routes, so grant write permission on `/kvstore/mesh/namespace/` only to Gateway owners.
`mesh apply` skips the Namespaces in other users' files, with a warning.

## Differences from Kubernetes

- Istio has a kind of the same name, so a Gateway is listed as `KubernetesGateway`, or `gtw` for
  short: `kvstore mesh get gtw web`.
- kvstore starts no proxies. Each `kvstore gateway run` process serves all Gateways of [its
  namespace](mesh-security.md#namespace-isolation), except those whose `infrastructure.labels` do
  not match its labels. To give a Gateway its own address, start a process with
  `--gateway NAMESPACE/NAME`. Two Gateways with the same port and hostname need separate processes.
- A Secret or ConfigMap is the
  [directory](gateway.md#per-host-certificates) `NAMESPACE/NAME`
  under `--credentials`.
- If two listeners of one Gateway conflict, such as HTTP and TCP on one port, the first is served
  and only the second is `Conflicted`. The specification rejects both, which would close a port that
  is in use. Conflicts between ListenerSets follow the specification.

The `kvstore/…` annotations of a [VirtualService](mesh-resources.md#at-gateways) also work on an
HTTPRoute or GRPCRoute.
"""
_FEATURES: Final = """\
## Supported features

These are all the features that version 1.6.1 of the specification names. Each is supported unless
its note says otherwise.
"""
_FIELDS: Final = """\
<!-- Generated by
python -m kvstore.extensions.mesh.gateway_api.documentation docs/reference/gateway-api.md -->
"""
_LIMITATIONS: Final = """
## Limitations by client type

Sidecars and gateways support every field that is not marked unsupported. Clients without a
sidecar have these limitations."""


def markdown() -> str:
    """Returns the contents of docs/reference/gateway-api.md."""
    lines = [
        *(_INTRODUCTION, _FEATURES, *_feature_lists(), _FIELDS, *tables([*SCHEMA.values()])),
        *("\n## Unsupported kinds\n", table_row("kind", "alternative"), "|---|---|"),
        *(table_row(kind, text) for kind, text in KINDS.items()),
        *(_LIMITATIONS, *limitations([*SCHEMA])),
    ]
    return "\n".join(lines) + "\n"


def _feature_lists() -> Iterator[str]:
    for heading, features in FEATURES.items():
        names = (f"`{each.name}`{f' ({each.note})' if each.note else ''}" for each in features)
        yield from (f"**{heading}:** {', '.join(names)}.", "")


def main(arguments: list[str]) -> None:
    """Writes the page to a file."""
    Path(arguments[0]).write_text(markdown(), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
