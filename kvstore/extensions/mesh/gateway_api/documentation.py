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
| [TCPRoute](#tcproute) | yes | the same |
| [UDPRoute](#udproute) | yes | no; UDP bypasses sidecars |
| [ReferenceGrant](#referencegrant) | yes | not needed |
| [BackendTLSPolicy](#backendtlspolicy) | yes | use a DestinationRule with `tls` |
| [GatewayClass](#gatewayclass) | stored; all classes are served | |

The `targetRefs` of an AuthorizationPolicy or RequestAuthentication may name a Gateway or Service.
For a Gateway, the policy applies to its ports and hostnames. Where the hostnames of two Gateways
overlap on one port, the DENY and CUSTOM policies of both apply. The Gateway with the more specific
hostname supplies the issuers and, if it has any, the ALLOW policies. Gateways with equal hostnames
share all policies, and a listener without a hostname also covers the Istio Gateways and built-in
names on its port; `kvstore gateway run --gateway` separates Gateways completely.

## Precedence

As the specification requires, a request goes to the listener with the most specific hostname.
Its routes are ordered by hostname specificity, then by match specificity across all rules and
resources, then by age. The [status](gateway-status.md) of a route shows whether it
is attached and, if not, the specification's reason. `mesh lint` warns about the same problems.

**Conflicts with Istio resources.** A route [competes like a
VirtualService](mesh-resources.md#precedence) for the same service or host, and `mesh lint` reports
the conflict.

**A route for a service in another namespace** applies only to callers in the route's namespace,
where it overrides the routes from the service's namespace.

## Backends

A backend exists if it has, or recently had, a registered instance in any status, or if a
[Service](mesh-resources.md#service), a ServiceEntry or a WorkloadEntry declares it. An
[EndpointSlice](mesh-resources.md#endpointslice) adds addresses to a Service. Each backend gets its
share of the weight, even if that share fails:

| backend | HTTPRoute | GRPCRoute | TCPRoute, TLSRoute | UDPRoute |
|---|---|---|---|---|
| missing, unknown kind, no ReferenceGrant | 500 | `UNAVAILABLE` | connection closed | dropped |
| exists, but has no ready endpoint | 503 | `UNAVAILABLE` | connection closed | dropped |

- **A service outlives its last instance** for as long as the
  [history](service-registry.md#history) has
  it, up to seven days. Clients get a 503, which they may retry, during a crash or a redeployment.
  For a 503 before the first registration, apply a Service resource.
- **A wrong port does not invalidate a backend.** Registered instances then get the traffic on
  their main port, or on the Service's only port. `mesh lint` warns if there are several.
- **UDP weights apply to senders**, not to single datagrams: a hash of the sender's address and port
  selects the backend. A UDPRoute has at most 16 backends.
- A `Hostname` backend without a ServiceEntry is resolved through DNS; a failure returns 503.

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
- Every `kvstore gateway run` process serves the Gateways of its own namespace and of those that
  [it allows](mesh-resources.md#namespace-isolation), unless `infrastructure.labels` selects
  some. For an address per Gateway, as in Kubernetes, start each process with
  `--gateway NAMESPACE/NAME`. Gateways that have the same port and hostname need this.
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

These are all named features of the specification at v1.6.1. Each is supported unless its note says
otherwise.
"""
_FIELDS: Final = """\
The field tables below are generated
(`python -m kvstore.extensions.mesh.gateway_api.documentation docs/reference/gateway-api.md`).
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
