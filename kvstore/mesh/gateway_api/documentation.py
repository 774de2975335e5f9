"""Generates the Gateway API reference from the schema tables.

Run `python -m kvstore.mesh.gateway_api.documentation docs/reference/gateway-api.md` to regenerate
the page. A test checks that it is current.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvstore.mesh.documentation import losses, table_row, tables
from kvstore.mesh.gateway_api.features import FEATURES
from kvstore.mesh.gateway_api.schema import KINDS, SCHEMA

__all__ = ("main", "markdown")

_INTRODUCTION: Final = """\
# The Gateway API

`kvstore mesh apply` takes the documents of Kubernetes'
[Gateway API](https://gateway-api.sigs.k8s.io) (`gateway.networking.k8s.io`, v1.6) as they are,
beside [Istio's](mesh-resources.md). Both become the same rules for sidecars, gateways and gRPC
programs, and `mesh lint`, `mesh diff` and `mesh explain` speak of both. A canary inside the mesh,
and a host for clients outside:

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

`payment-v1` and `payment-v2` are services of the registry, or a
[Service](mesh-resources.md#service) each that selects `version: v1` or `v2`.

| kind | at gateways | between services |
|---|---|---|
| [Gateway](#kubernetesgateway), [ListenerSet](#listenerset) | yes | |
| [HTTPRoute](#httproute), [GRPCRoute](#grpcroute) | yes | yes, with a Service as parent |
| [TLSRoute](#tlsroute) | yes, passed on or decrypted | all connections to a Service |
| [TCPRoute](#tcproute) | yes | the same |
| [UDPRoute](#udproute) | yes | programs send datagrams to the service itself |
| [ReferenceGrant](#referencegrant) | yes | not needed |
| [BackendTLSPolicy](#backendtlspolicy) | yes | write a DestinationRule with `tls` |
| [GatewayClass](#gatewayclass) | stored; all classes are served | |

`targetRefs` of an AuthorizationPolicy or a RequestAuthentication may name a Gateway or a Service.
For a Gateway, the policy applies to its ports and hostnames. Where the hostnames of two Gateways
overlap on one port, the DENY and CUSTOM policies of both apply. The Gateway with the more exact
hostname supplies the issuers and, if it has any, the ALLOW policies. Gateways with equal hostnames
share all policies, and a listener without a hostname also covers the Istio Gateways and fixed names
on its port; `kvstore gateway run --gateway` separates Gateways completely.

## Which rule counts

The specification's rules hold. A request belongs to the listener that names its host most exactly.
There, the route with the more exact host comes first, then the more exact match, whichever rule or
document has it, then the older route. The [status](gateway-status.md) of a route shows whether it
is attached and, if not, the specification's reason. `mesh lint` warns about the same problems.

**Beside Istio's documents, the older one counts.** Where a VirtualService and a route are about one
service, callers inside follow the older document alone. At gateways, both count for a host and port
that they share: the longer path takes precedence, then the older resource. `mesh lint` names both
cases.

**A route for a service of another namespace** counts only for callers in the route's own
namespace, and comes before the routes of the service's namespace there.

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
  [history](../tutorials/service-discovery.md#history) has
  it, up to seven days. Clients get a 503, which they may retry, during a crash or a redeployment.
  For a 503 before the first registration, apply a Service resource.
- **A wrong port does not invalidate a backend.** Registered instances then get the traffic on
  their main port, or on the Service's only port. `mesh lint` warns if there are several.
- **UDP weights apply to senders**, not to single datagrams: a hash of the sender's address and port
  selects the backend. A UDPRoute has at most 16 backends; older members ignore one with several.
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
labels change, running gateways attach and detach routes at once. Labels decide who may publish
routes, so grant write permission on `/kvstore/mesh/namespace/` only to the owners of the Gateways.
`mesh apply` skips the Namespaces in other users' files, with a warning.
Upgrade all members first: an older one ignores a Gateway that selects by any other label.

## What differs from Kubernetes

- Istio has a kind of the same name, so a Gateway is listed as `KubernetesGateway`, or `gtw` for
  short: `kvstore mesh get gtw web`.
- Gateways are started with `kvstore gateway run`, and all of them serve all Gateways. With
  `infrastructure.labels`, only those with these labels (`--label`) do. For an address per Gateway,
  as in Kubernetes, start each process with `--gateway NAMESPACE/NAME`. Gateways that have the same
  port and hostname need this.
- A Secret or ConfigMap is the
  [directory](../tutorials/api-gateway.md#certificates-of-single-hosts) `NAMESPACE/NAME`
  under `--credentials`. The running gateways report which ones are missing or invalid.
- If two listeners of one Gateway conflict, such as HTTP and TCP on one port, the first is served
  and only the second is `Conflicted`. The specification rejects both, which would close a port that
  is in use. Conflicts between ListenerSets follow the specification.
- Registering an instance [creates a backend](#backends); a Service resource is optional.
- Members of versions that do not know these documents list them as unreadable, and tell their
  proxies nothing of them. Update all members before you apply the first one.

The annotations `kvstore/…` of a [VirtualService](mesh-resources.md#at-gateways) work on an
HTTPRoute and a GRPCRoute, too.
"""
_FEATURES: Final = """\
## Supported features

These are all named features of the specification at v1.6.1. Fields that it gives no feature name,
such as `sessionPersistence`, are listed with their resource below.
"""
_FIELDS: Final = """\
The fields that follow are generated
(`python -m kvstore.mesh.gateway_api.documentation docs/reference/gateway-api.md`).
"""
_PROGRAMS: Final = """
## What gets lost on the way

Sidecars and gateways do what this page says. Programs without a sidecar do not understand
everything. An empty cell means that the field counts.

| field | sidecar | gRPC without a proxy | Python client |
|---|---|---|---|"""


def markdown() -> str:
    """Returns the contents of docs/reference/gateway-api.md."""
    lines = [_INTRODUCTION, _FEATURES, *_feature_tables(), _FIELDS, *tables([*SCHEMA.values()])]
    lines += ["\n## Unsupported kinds\n", table_row("kind", "instead"), "|---|---|"]
    lines += [table_row(kind, text) for kind, text in KINDS.items()]
    lines += [_PROGRAMS, *losses(SCHEMA)]
    return "\n".join(lines) + "\n"


def _feature_tables() -> Iterator[str]:
    for heading, features in FEATURES.items():
        yield from (table_row(heading, "supported", "scope or reason"), "|---|---|---|")
        for each in features:
            yield table_row(f"`{each.name}`", "yes" if each.is_supported else "no", each.note)
        yield ""


def main(arguments: list[str]) -> None:
    """Writes the page to a file."""
    Path(arguments[0]).write_text(markdown(), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
