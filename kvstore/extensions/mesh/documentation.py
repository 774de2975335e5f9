"""Generates the mesh resource reference from the field declarations.

Run `python -m kvstore.extensions.mesh.documentation docs/reference/mesh-resources.md` to regenerate
the page. A test checks that it is current.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from kvstore.extensions.mesh.gateway_api import schema as gateway_api
from kvstore.extensions.mesh.lint.targets import UNSUPPORTED_FIELDS, UNSUPPORTED_KINDS, ClientType
from kvstore.extensions.mesh.manifests.parser import SCHEMA
from kvstore.extensions.mesh.resources.model import Kind, group_by_key
from kvstore.extensions.mesh.schema.annotations import ANNOTATIONS, PREFIX
from kvstore.extensions.mesh.schema.fields import (
    Field,
    ListOf,
    MapOf,
    Message,
    Scalar,
    innermost,
)
from kvstore.extensions.mesh.schema.unsupported import KINDS

_INTRODUCTION = """\
# Istio resource reference

The service mesh is configured with Istio resources from `networking.istio.io` and
`security.istio.io`; `v1`, `v1beta1` and `v1alpha3` are equivalent. This page lists every field, in
dotted form such as `http.match`. Fields with the same meaning share a row, and so does a field with
its negation: `notPaths` matches if none of its values does. The page is generated
(`python -m kvstore.extensions.mesh.documentation docs/reference/mesh-resources.md`).

An unknown or unsupported field is rejected with its file, line and an alternative. A valid but
suspicious value produces a warning. Nothing is ignored silently.

A YAML or JSON manifest may contain several resources, optionally in a `List`. The Kubernetes kinds
[Service](#service), [EndpointSlice](#endpointslice) and [Namespace](#namespace) are applied. Other
Kubernetes and extension kinds, such as Argo's Rollout, are skipped with a warning. Field names may
be in camel or snake case. Server-managed fields such as `status` and `uid` are dropped.

## Names

**Services.** `payment`, `payment.shop`, `payment.shop.svc` and `payment.shop.svc.cluster.local` all
name the service `payment` in the namespace `shop`. The shortest form uses the resource's namespace.
A two-label host declared by a [ServiceEntry](#serviceentry), such as `httpbin.org`, is not a
service in the namespaces to which that entry applies.

**Instance labels**, used by subsets and selectors, are `app` (the service), `version`, and each tag
with the value `true`. Metadata entries are labels too, and override the others. A
[WorkloadEntry](#workloadentry) declares its own labels.

**Service accounts** are named after the service: `cluster.local/ns/shop/sa/order` is `order` in
`shop`. `cluster.local` always means the mesh's domain, even if `--mesh-domain` sets another one.
So does a pattern in `trustDomains` that matches it, such as `*.local`. Both include the domain's
aliases. Any other pattern with a wildcard, such as `old*`, is not extended to aliases.

**Mesh-wide policies** are security policies without a `selector` in the namespace `istio-system`.

**Durations** have the form `100ms`, `5s` or `1h30m`, with a resolution of 1 ms.

## Namespace isolation

A namespace's resources change only its own callers and its own services. A gateway is a caller in
the namespace in which it runs. Resources in `istio-system` apply to every namespace. These limits
hold for every stored resource, and `mesh apply` and `mesh lint` warn about those that exceed them.
Istio does not have them by default.

| resource in `shop` | applies to |
|---|---|
| VirtualService, DestinationRule or ServiceEntry for a service in `shop` | all callers |
| the same for any other host, and a ServiceEntry's `addresses` | callers in `shop` |
| Gateway of either API | gateways that run in `shop`, or that name it with `--gateway` |
| VirtualService bound to another namespace's Gateway | its hosts that start with `shop/` or `*/` |
| route at another namespace's gateway | services in `shop` and external hosts; otherwise 500 |
| Service, EndpointSlice, WorkloadEntry, BackendTLSPolicy | services in `shop` |
| Sidecar and security policies | workloads and Gateways in `shop` |
| IstioOperator | nothing |

A host that starts with `*/` lets every namespace take its requests, so prefer one host per team.
The [TCP ports of services](gateway.md#built-in-host-names) work in every namespace, but never take
a port that is in use or outside `--tcp-ports`.

Callers in other namespaces ignore a service's `unix://` endpoints. With `ISTIO_MUTUAL`, they accept
only identities of the service's namespace. An endpoint can still have any IP address, so protect
instances with [mutual TLS](../how-to/workload-identity.md) rather than by their network.

A [ReferenceGrant](gateway-api.md#referencegrant) allows more. This one lets the VirtualServices in
`shop` change the requests of all callers to `api.pay`, and route to it at gateways:

```yaml
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: shop, namespace: pay}
spec:
  from: [{group: networking.istio.io, kind: VirtualService, namespace: shop}]
  to: [{group: "", kind: Service, name: api}]
```

With `to: [{group: "", kind: Namespace}]`, the resources in `from` act as if they were in the
grant's namespace. A gateway's namespace can accept a team's Gateways or ServiceEntries in this way,
but that team can then change the gateway's other traffic. In `istio-system`, such a grant lifts the
limits.

## Precedence

If two resources conflict, the older one wins. `kvstore mesh explain` shows which are hidden.

* **VirtualService**: one per host. An exact host wins over a wildcard, and a longer wildcard over a
  shorter one. For the same host, the caller's namespace wins, then the service's, one with a
  ReferenceGrant, and `istio-system`. At a gateway all apply, [longest path first](#at-gateways).
  [Gateway API](gateway-api.md#precedence) routes are treated as VirtualServices.
* **DestinationRule**: those in the first namespace in that order that has any. Rules for one host
  merge their subsets; the oldest traffic policy wins.
* **ServiceEntry**: one per host, in the same order as a VirtualService.
* **PeerAuthentication**: the most specific: port, then selector, namespace and mesh. At the same
  level, the oldest applies. If it sets no mode, a newer one can set only `STRICT`; Istio ignores
  the newer one.
* **AuthorizationPolicy** and **RequestAuthentication**: all that match.

Each part of a subset's policy, such as `connectionPool`, replaces the host's entirely; fields are
not merged. An entry in `portLevelSettings` replaces the whole policy on its port.

## Policy enforcement

Sidecars and gateways enforce an AuthorizationPolicy, a RequestAuthentication, `STRICT` and a
Gateway's `MUTUAL` within a second, including on open connections. Allowed callers stay connected.

| a denied caller has | result |
|---|---|
| an open HTTP connection | the next request gets 403, or 401 for an invalid token |
| a WebSocket, stream, slow request or TCP connection | it is closed within 15 seconds |

* A new rule on tokens or on headers other than `Host` closes every stream that it could deny, and
  allowed clients reconnect.
* A denied client receives no data from a TCP port. If the decision needs a `CUSTOM` provider,
  `destination.ip`, `connection.sni` or a certificate from outside the mesh, the proxy waits for the
  client to send data, so it cannot serve protocols in which the server speaks first.
* At a sidecar, `remoteIpBlocks` and `remote.ip` trust the last entry of `X-Forwarded-For` only from
  a [trusted gateway](gateway.md#services-with-sidecars). For other callers, an `ALLOW` rule must
  match both that entry and the peer address, and other rules match either. Behind another proxy,
  allow its address as well.
* At a workload without a PeerAuthentication, a `DENY` or `CUSTOM` rule on identities also matches
  plaintext callers. The mode `PERMISSIVE` exempts them.
* Headers that receive a token's claims or a provider's response are removed from every request
  before it is routed, whatever their letter case and punctuation. The exceptions are
  `Authorization`, `Cookie`, and those in `fromHeaders` and `includeRequestHeadersInCheck`.
* After a change from or to `DISABLE`, sidecars accept both transports for four seconds, and callers
  switch after two. `STRICT` then closes the streams and TCP connections that were opened in
  plaintext. No request to a sidecar fails, unless a member starts serving proxies during the change
  or a member or proxy lags by more than two seconds. A proxyless gRPC server accepts only one
  transport, so calls can fail while it switches.
* An AuthorizationPolicy does not wait for that switch, and plaintext callers have no identity. Turn
  on mutual TLS before you apply rules on `principals` or `namespaces`.
* A change that replaces a listener's settings, such as a mode or a TCP port's rules, drains its
  connections. An HTTP connection serves one more request with the old settings. WebSockets,
  streams, downloads and TCP connections continue for up to a day, or ten minutes at a gateway.
* When a sidecar gets its first rule on paths, it [normalizes](#path-normalization) them on new
  connections. On a connection opened earlier, an ambiguous path such as `//admin` gets 403.
* In a container without the `SYS_PTRACE` capability, the agent cannot close individual connections.
  To disconnect a denied caller it replaces its Envoy, which closes all inbound and outbound
  connections of the instance within 30 seconds.

## Path normalization

Some applications read `//admin` or `/public/..%2Fadmin` as `/admin`, and others need `%2F`
unchanged. `meshConfig.pathNormalization.normalization` in the [IstioOperator](#istiooperator)
selects the path that rules, routes and applications see. The query is never changed.

| type | `/a/./b%2Fc//d` becomes | effect |
|---|---|---|
| `NONE` | `/a/./b%2Fc//d` | none |
| `BASE` | `/a/b%2Fc//d` | resolves dot segments, backslashes and escapes such as `%61` |
| `MERGE_SLASHES` | `/a/b%2Fc/d` | also merges slashes |
| `DECODE_AND_MERGE_SLASHES` | `/a/b/c/d` | also decodes `%2F` and `%5C` to `/` |

The default is `BASE`, but `DECODE_AND_MERGE_SLASHES` where a check depends on the path:

* at a sidecar, if any of its AuthorizationPolicies has `paths` or `notPaths`;
* at a gateway, for the hosts and ports that such a rule can match. Limit the rule with `hosts` or
  `targetRefs` to leave the other hosts alone;
* at a gateway, for a host whose routes match on paths and differ in API key requirements, rate
  limits, body limits or token claims, or reject some paths with a 4xx `directResponse`.

Unlike in Istio, no type lets another spelling bypass a check. A path gets 403 if an application
could read it as one that a rule, or any route of a gateway's host, treats differently. That covers
repeated and escaped slashes, remaining dot segments, escapes such as `%3A`, and path parameters,
which servlet containers remove. Malformed escapes always count: Jetty reads `%u0061` as `a`. Other
paths pass, and so does everything on a host that has no such rule or route. With `BASE`:

| pattern | forwarded unchanged | denied |
|---|---|---|
| `/files/*` | `/files/a%2Fb;v=1`, `/;v=1` | `/files%2Fa`, `/files;x/a`, `/a/..%2Ffiles/b` |
| `/users/{*}` | `/users/1;v=1` | `/users/1%2Fsecret`, `/users/;x` |
| `*.css` | `/a%2Fb;v=1/c.css` | `/admin;.css`, `/a.css;x` |
| regex `/v[0-9]+/.*` | `/v1/a%2Fb;v=1` | `/v1%2Fa`, `/v1;x/a` |

Other wildcards make every `//`, `%2F`, `%5C` and `;` after a pattern's literal start ambiguous.

A gateway also denies a path to which a rewrite would give a dot segment: if `/static` becomes
`/public/`, it denies `/static../a`. If a prefix or regex rewrite splits a segment where a rule or
route of the host looks for a slash, that path is denied too: `/staticadmin` would become
`/public/admin`, and gets 403 if there is a rule for `/static/admin` or `*/admin`. A pattern that is
too large for this check counts as looking for a slash everywhere.

As in Istio, a gateway's rules protect public URLs, and rewrites may publish one path of a backend
under several URLs with different rules. If `/v1/` and `/v2/` both become `/`, a rule for
`/v1/admin` leaves `/v2/admin` open. To protect the backend's `/admin` under every URL, apply the
rule to its sidecar, which sees the rewritten path.

## Ambiguous requests

Backends do not compare requests literally, so a request gets the strictest treatment of all these
readings. It is forwarded as it was sent.

| part | a backend may read | as |
|---|---|---|
| path | `/Admin`, `/admin/` | `/admin`, and the other way around |
| host | `ADMIN.example.com`, `admin.example.com.:81` | `admin.example.com` |
| header | `x-tier: free` followed by `x-tier: paid` | either value |
| parameter | `tier=free&tier=paid`, `TIER=p%61id`, `tier[]=paid` | `tier=paid` |
| method | `HEAD` | `GET` |

**Rules.** A DENY or CUSTOM rule, and the `not…` fields of an ALLOW rule, match if any reading does.
A DENY rule for `/admin/*` therefore covers `/Admin`, and one for a host covers every port unless it
names one. An ALLOW rule, and the `not…` fields of the others, match paths, methods and ports only
as written, and do not match a repeated header by its value. A comma counts as a repetition,
except in `User-Agent` and in lists such as `Accept` and `X-Forwarded-For`.

**Routes.** A gateway responds with 403 `ambiguous_path` instead of forwarding a request if another
reading selects a more protected route of the host. That is a route with an API key, a rate limit or
a smaller body limit that the request would avoid, or one that always responds with an error. A
redirect is no protection. If `/Files` is another resource than a protected `/files`, give it a
route with an `exact` path before the other open routes, or list it in the DENY rule's `notPaths`.

`mesh apply` rejects two kinds of conditions where they separate such routes, because their readings
cannot be listed: one on `:path` with a `regex` or a query, and a `regex` for a parameter that can
match more than letters, digits and `-._~`. If such a route is stored anyway, the less protected
route denies requests to that path with a query, or with an escape in that parameter.

## JWT signing keys

If a [RequestAuthentication](#requestauthentication) has an `issuer` but neither `jwks` nor
`jwksUri`, Envoy's local agent finds the keys through OpenID Connect Discovery, at
`https://login.example.com/.well-known/openid-configuration`. Members never contact issuers.

* **Verification.** The response must name exactly the configured issuer. An `https://` issuer's
  keys must also use HTTPS, with a certificate that the host trusts (`SSL_CERT_FILE` sets another CA
  bundle). The agent follows no redirects and uses no proxy.
* **Allowed addresses.** A public issuer cannot point the agent at a private network, and a private
  issuer cannot point it at the agent's own host. Link-local and other cloud metadata addresses are
  never contacted.
* **Rotation.** New keys take effect within six minutes. If the issuer is unreachable, the last keys
  stay valid for a day.
* **Missing keys.** That issuer's tokens get 401; other issuers are unaffected. The agent's log,
  `kvstore service get` and `kvstore mesh explain` show why. The agent retries at least once a
  minute.
* **Limits.** `timeout` covers both responses, which may be 256 KiB each. Symmetric keys are
  ignored, because any reader could sign with them.
* **Revocation.** A key set without a usable key revokes the issuer's keys: its tokens get 401
  within six minutes. Invalid keys are skipped, also in `jwks`.
* **With `jwksUri`**, the agent fetches that URL with the same limits, refresh and revocation, but
  allows symmetric keys. An Envoy without an agent fetches the URL itself, and keeps its
  cached keys when the set becomes empty.
"""
_AT_GATEWAYS = """\
## At gateways

DestinationRules and ServiceEntries apply to a gateway as to any caller. Its labels are
`app: gateway`, `istio: ingressgateway` and those of `--label`; `app: istio-ingressgateway` also
selects it. A [built-in host name](gateway.md#built-in-host-names) uses the service's mesh
VirtualService. The hosts of a [Gateway](#gateway) use all VirtualServices bound to it, each in its
own route order. Between resources, the longer path takes precedence, then the older resource.

An [AuthorizationPolicy](#authorizationpolicy) or [RequestAuthentication](#requestauthentication)
applies to gateways that match its namespace and `selector`. A
[PeerAuthentication](#peerauthentication) does not: the Gateway's `tls` controls client connections.

These VirtualService annotations add features that Istio lacks. They apply only at gateways:
"""
_SMALL = 4
"""Maximum number of fields of a type that is described in one line."""
_SHORT = 2
"""The same limit for a type that is used only once."""
_CLIENT_TITLES = {
    ClientType.ENVOY: "a sidecar",
    ClientType.GRPC: "proxyless gRPC",
    ClientType.PYTHON: "the Python client",
}
_SIMILAR = {
    **dict.fromkeys(("GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute"), "HTTPRoute"),
    "HTTPBackendRef": "BackendRef",
}
"""Types whose table refers to another type's for the rows that both have."""
_RULE = "|---"
_COMMON_TYPES = "## Common types\n"
_UNSUPPORTED_KINDS = """
## Unsupported kinds

These Istio kinds are rejected:

| kind | alternative |
|---|---|"""
_LIMITATIONS = """
## Limitations by client type

Sidecars, proxyless gRPC (`xds:///payment`) and the Python client support every field that is
not marked unsupported, with these exceptions."""


def markdown() -> str:
    """Returns the contents of docs/reference/mesh-resources.md."""
    kinds = [kind for kind in Kind if kind not in gateway_api.SCHEMA]
    alternatives = group_by_key((text, kind) for kind, text in KINDS.items())
    lines = [
        *(_INTRODUCTION, _AT_GATEWAYS, *_annotations(), ""),
        *tables([SCHEMA[kind] for kind in kinds]),
        _UNSUPPORTED_KINDS,
        *(table_row(", ".join(names), text) for text, names in alternatives.items()),
        _LIMITATIONS,
        *limitations(kinds),
    ]
    return "\n".join(lines) + "\n"


def tables(roots: Sequence[Message]) -> Iterator[str]:
    """Yields the field tables of these resource kinds."""
    parts = _parts(roots)
    titles = {each.title: each for each in (*roots, *parts.values())}
    small = [each for each in parts.values() if _is_small(each, parts)]
    for message in (*roots, *(each for each in parts.values() if each not in roots)):
        if message not in small:
            yield from (
                f"## {message.title}",
                "",
                message.description,
                "",
                *_table(message, parts, titles.get(_SIMILAR.get(message.title, ""))),
                "",
            )
    yield from (_COMMON_TYPES, table_row("type", "fields"), _RULE * 2 + "|")
    yield from (table_row(each.title, _in_a_line(each, parts)) for each in small)


def _annotations() -> Iterator[str]:
    """Yields the table of annotations."""
    yield table_row("annotation", "value", "meaning")
    yield _RULE * 3 + "|"
    for name, annotation in ANNOTATIONS.items():
        yield table_row(f"`{PREFIX}{name}`", annotation.value, annotation.text)


def messages(root: Message) -> Iterator[Message]:
    """Yields a message type and all its nested types, outermost first."""
    waiting = [root]
    while waiting:
        message = waiting.pop(0)
        yield message
        waiting = [each for _, each in _within(message)] + waiting


def _within(message: Message) -> Iterator[tuple[str, Message]]:
    """Yields the directly nested message types with their field names."""
    for each in message.fields:
        inner = innermost(each.type)
        if isinstance(inner, Message) and not each.unsupported:
            yield each.name, inner


def _parts(roots: Iterable[Message]) -> dict[str, Message]:
    """Returns the types that get their own entry, by title: those used in several fields, and
    nested types that are also resource kinds."""
    uses: dict[str, set[tuple[str, str]]] = {}
    found = {each.title: each for root in roots for each in messages(root)}
    for message in found.values():
        for name, inner in _within(message):
            uses.setdefault(inner.title, set()).add((message.title, name))
    for root in roots:
        uses.get(root.title, set()).add((root.title, ""))
    return {title: each for title, each in found.items() if len(uses.get(title, ())) > 1}


def _is_small(part: Message, parts: Mapping[str, Message]) -> bool:
    """Returns whether a type can be described in one line."""
    return len(part.fields) <= _SMALL and all(each.title in parts for _, each in _within(part))


# ---- fields -------------------------------------------------------------------------------------


def _table(message: Message, parts: Mapping[str, Message], similar: Message | None) -> list[str]:
    """Returns the table of a type. Fields that differ only in their parent share a row, and so do
    those that the `similar` type describes."""
    described = (
        {
            row: ("", "", f"as in [{similar.title}](#{similar.title.lower()})")
            for row in _rows(similar, "", parts)
        }
        if similar
        else {}
    )
    rows = group_by_key(
        (described.get(row) or (row[0].rpartition(".")[2].lstrip("`"), *row[1:]), row[0])
        for row in _rows(message, "", parts)
    )
    return [
        table_row("field", "value", "meaning"),
        _RULE * 3 + "|",
        *(table_row(", ".join(names), *key[1:]) for key, names in rows.items()),
    ]


def _rows(message: Message, path: str, parts: Mapping[str, Message]) -> Iterator[tuple[str, ...]]:
    """Yields the cells for each field, followed by its nested fields unless their type has its own
    entry."""
    for _, same in groupby(
        message.fields,
        key=lambda each: each.unsupported or each.ignored or each.name.removeprefix("not").lower(),
    ):
        fields = list(same)
        first, inner = fields[0], innermost(fields[0].type)
        # In a long group, only the first name gets the path prefix.
        before = path if len(fields) <= _SMALL else ""
        others = (f"{before}{each.name}" for each in fields[1:])
        names = ", ".join(f"`{each}`" for each in (f"{path}{first.name}", *others))
        if isinstance(inner, Message) and inner.title not in parts and not first.unsupported:
            kind = {ListOf: "list", MapOf: "map"}
            is_short = _is_small(inner, parts) and len(inner.fields) <= _SHORT
            more = _in_a_line(inner, parts) if is_short else inner.description
            text = ". ".join(filter(None, (_meaning(first), more.removesuffix("."))))
            yield names, kind.get(type(first.type), "object"), text
            if not is_short:
                yield from _rows(inner, f"{path}{first.name}.", parts)
        else:
            yield names, _type(first, parts), _meaning(first)


def _in_a_line(message: Message, parts: Mapping[str, Message]) -> str:
    fields = []
    for each in message.fields:
        summary = f"`{each.name}` ({_type(each, parts)}{', required' if each.required else ''})"
        meaning = _meaning(replace(each, required=False))
        fields.append(f"{summary}: {meaning}" if meaning else summary)
    return f"{message.description} {'. '.join(fields)}".lstrip()


def _type(row: Field, parts: Mapping[str, Message]) -> str:
    if row.unsupported or row.ignored:
        return ""
    inner = innermost(row.type)
    if not isinstance(inner, Message):
        return row.type.title
    anchor = "common-types" if _is_small(inner, parts) else inner.title.lower()
    link = f"[{inner.title}](#{anchor})"
    if isinstance(row.type, MapOf):
        return f"map of {row.type.keys} to {link}"
    return f"list of {link}" if isinstance(row.type, ListOf) else link


def _meaning(row: Field) -> str:
    if row.unsupported:
        return f"unsupported: {row.unsupported}"
    if row.ignored:
        return f"ignored: {row.ignored}"
    if row.replaced_by:
        return f"deprecated; use `{row.replaced_by}`"
    words = innermost(row.type)
    unsupported = words.unsupported if isinstance(words, Scalar) else {}
    text = f"{row.description} (required)".lstrip() if row.required else row.description
    return "; ".join(
        (text, *(f"`{word}` is unsupported: {why}" for word, why in unsupported.items()))
    )


# ---- limitations by client type -----------------------------------------------------------------


def limitations(kinds: Sequence[Kind]) -> Iterator[str]:
    """Yields a table of unsupported fields for each client type. Fields with the same effect share
    a row."""
    for target, title in _CLIENT_TITLES.items():
        effects = group_by_key(
            (text, (kind, field))
            for kind in kinds
            for field, text in _unsupported_fields(kind, target)
        )
        if effects:
            yield from ("", table_row("field", f"with {title}"), _RULE * 2 + "|")
        for text, fields in effects.items():
            by_kind = group_by_key(fields).items()
            yield table_row("; ".join(f"{kind}: {', '.join(it)}" for kind, it in by_kind), text)


def _unsupported_fields(kind: Kind, target: ClientType) -> Iterator[tuple[str, str]]:
    """Yields fields with their effects. Subset and port policies are omitted because they behave
    like host policies."""
    if text := UNSUPPORTED_KINDS[target].get(kind):
        yield "all fields", text
    for path, effect in UNSUPPORTED_FIELDS[target].get(kind, {}).items():
        if "subsets." not in path and "portLevelSettings." not in path:
            yield from (
                [(f"`{path}`", effect)]
                if isinstance(effect, str)
                else [(f"`{path}: {value}`", text) for value, text in effect.items()]
            )


def table_row(*cells: str) -> str:
    """Formats a Markdown table row."""
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def main(arguments: list[str]) -> None:
    """Writes the page to a file."""
    Path(arguments[0]).write_text(markdown(), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
