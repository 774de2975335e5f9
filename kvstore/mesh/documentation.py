"""Generates the mesh resource reference from the schema tables.

Run `python -m kvstore.mesh.documentation docs/reference/mesh-resources.md` to regenerate the page.
A test checks that it is current.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path

from kvstore.mesh.gateway_api import schema as gateway_api
from kvstore.mesh.lint.targets import LOST, WHOLE, Target
from kvstore.mesh.model import Kind
from kvstore.mesh.reading import SCHEMA
from kvstore.mesh.schema.fields import Field, FieldType, Leaf, ListOf, MapOf, Message
from kvstore.mesh.schema.left_out import KINDS
from kvstore.mesh.schema.notes import NOTES, PREFIX

__all__ = ("losses", "main", "markdown", "messages", "table_row", "tables")

_INTRODUCTION = """\
# Documents of the mesh

Policies are Istio's documents: `networking.istio.io` and `security.istio.io`, in the versions `v1`,
`v1beta1` and `v1alpha3`, which are the same. This page says what becomes of each field:
`http.match` is `match` within `http`. It is generated (`python -m kvstore.mesh.documentation
docs/reference/mesh-resources.md`).

A field that does not stand here, or cannot be used, is refused with its file and line, and with
what to do instead. What is allowed and surely not meant is a warning. Nothing is left out silently.

A file may hold several documents, in YAML or JSON, also as a `List`. Kubernetes' own documents
between them are skipped, except a [Service](#service), an [EndpointSlice](#endpointslice) and a
[Namespace](#namespace), and so are those of its extensions, such as
Argo's Rollout; a warning names each kind. Field names may be written as `perTryTimeout` or
`per_try_timeout`. What Kubernetes adds by itself (`status`, `uid` and the like) is not kept.

## Names

**Services.** `payment`, `payment.shop`, `payment.shop.svc` and `payment.shop.svc.cluster.local` are
the service `payment` in the namespace `shop`. The short form means the document's own namespace. A
host with one dot that a [ServiceEntry](#serviceentry) names, such as `httpbin.org`, is that host.

**Labels of instances**, for subsets and selectors: `app` is the service, `version` its version, and
each tag has the value `true`. Metadata are labels, too, and win over the others. A
[WorkloadEntry](#workloadentry) has those that it writes.

**Service accounts** are called like the service: `cluster.local/ns/shop/sa/order` is the service
`order` in `shop`. In all names `cluster.local` is the mesh's own domain, also if `--mesh-domain`
says another one.

**The whole mesh**: documents about access that stand in the namespace `istio-system` and have no
`selector`.

**Durations** are written like `100ms`, `5s` or `1h30m`. The smallest step is 1 ms.

## Which document counts

Where two documents want the same, the older one counts. `kvstore` says what hides what.

* **VirtualService**: one for each host. Who names the host exactly comes before a `*.`, a long name
  before a short one. At a gateway all apply, [the longer path first](#at-gateways).
  A route of the [Gateway API](gateway-api.md#which-rule-counts) is one of these documents, too.
* **DestinationRule**: those in the caller's namespace; if there are none, those in the service's;
  if there are none, those in `istio-system`, and no others. Several for one host share their
  subsets, and the oldest policy counts.
* **PeerAuthentication**: the narrowest: for the port, for labels, for the namespace, for the mesh.
  Of several with the same scope, the oldest applies. Where it sets no mode, a newer one can set
  `STRICT` and nothing else; Istio ignores the newer one.
* **AuthorizationPolicy** and **RequestAuthentication**: all that fit.

What a subset has (`connectionPool`, `outlierDetection` and so on) replaces that of the host as a
whole, never single fields. On a port that `portLevelSettings` names, nothing else counts.

## When access rules count

At sidecars and gateways, an AuthorizationPolicy, a RequestAuthentication and `STRICT` count within
a second, also on connections that are open. So does `MUTUAL` in a Gateway. Callers that may call
keep their connections.

| what a denied caller has open | what becomes of it |
|---|---|
| a connection for requests | the next request gets a 403, or a 401 for a bad token |
| a WebSocket, a stream, a slow request, TCP | its connection ends within 15 seconds |

* A stream goes on if the rule depends on its token, or on headers other than `Host`.
* At a gateway, a new RequestAuthentication is for new connections. On older ones, rules that want a
  token refuse everybody. Envoy replaces these connections within ten minutes, and there it does the
  same with all connections by TCP when a rule for the gateway changes.
* The first rule that looks at paths has `//a` and `/%2Fa` read as `/a`. On a connection from before
  that, such a path gets a 403.
* Docker and others forbid the agent to end a single connection, unless its container has the
  capability `SYS_PTRACE`. It then replaces its Envoy when a denied caller has to go: all
  connections of this instance end within 30 seconds, also those that its program has to others.

## Keys of issuers

Where a [RequestAuthentication](#requestauthentication) names an `issuer` and neither `jwks` nor
`jwksUri`, the agent beside the Envoy asks the issuer for its keys, as OpenID Connect Discovery
describes it: `https://login.example.com/.well-known/openid-configuration` says where they are.
Members ask nobody.

* **Who answers** must be the issuer by the very name that stands in the document. If that begins
  with `https://`, the keys come by `https://`, too, and the machine has to trust the certificates
  (`SSL_CERT_FILE` names other authorities). Redirects are not followed, nor proxies used.
* **Where the keys are**, the issuer says. It can send the agent no further in than it is itself:
  one on the internet cannot name an address in a private network, nor can one there name the
  agent's own machine. Link-local addresses, and others at which clouds tell a machine its secrets,
  are never asked.
* **New keys** count after six minutes at most. While the issuer does not answer, the last ones
  count for a day.
* **While there are none**, its tokens get a 401, and those of other issuers count. The agent's log,
  `kvstore service get` and `kvstore mesh explain` say why. The agent asks again, at least once a
  minute.
* An issuer has `timeout` for both answers, which may have 256 KiB each. Symmetric keys are left
  out, since everybody could sign with them.
* **An empty key set** revokes the issuer's keys, and so does one without a usable key: its tokens
  get a 401 within six minutes. An invalid key is skipped, also in `jwks`.
* **With `jwksUri`** the agent fetches that URL, with the same limits, refresh and revocation.
  Symmetric keys are allowed there. An Envoy without a current agent fetches the URL itself, and
  keeps its cached keys when the set becomes empty.
"""
_AT_GATEWAYS = """\
## At gateways

A gateway is a caller like others: it follows DestinationRules and ServiceEntries, and its labels
are `app: gateway`, `istio: ingressgateway` and those of `--label`. Selectors with
`app: istio-ingressgateway` fit it, too. Who comes from outside gets there by

* fixed names, such as `payment.lb.kv.local`: the VirtualService for calls inside the mesh
  counts;
* hosts of a [Gateway](#gateway): all VirtualServices that name it apply. Each keeps the order of
  its own routes. Between resources the longer path takes precedence, then the older resource.

An [AuthorizationPolicy](#authorizationpolicy) or a [RequestAuthentication](#requestauthentication)
counts at gateways whose namespace and labels fit its `selector`. A
[PeerAuthentication](#peerauthentication) does not: `tls` of a Gateway says how clients connect.

Annotations of a VirtualService say what Istio has no fields for. They count at gateways only:
"""
_SMALL = 4
"""Maximum number of fields of a type that is described in one line."""
_SHORT = 2
"""The same limit for a type that is used only once."""
_RULE = "|---"
_SMALL_PARTS = "## Common types\n"
_OTHERS = """
## Unsupported kinds

These Istio kinds are rejected:

| kind | alternative |
|---|---|"""
_PROGRAMS = """
## Limitations by client type

Sidecars support everything on this page, with the few exceptions below. Proxyless gRPC
(`xds:///payment`) and the Python client support less. An empty cell means that the field is
supported.

| field | sidecar | proxyless gRPC | Python client |
|---|---|---|---|"""


def markdown() -> str:
    """Returns the contents of docs/reference/mesh-resources.md."""
    lines = [_INTRODUCTION, _AT_GATEWAYS, *_notes(), ""]
    lines += tables([SCHEMA[kind] for kind in Kind if kind not in gateway_api.SCHEMA])
    lines += [_OTHERS, *(table_row(kind, text) for kind, text in KINDS.items())]
    lines += [_PROGRAMS, *losses(kind for kind in Kind if kind not in gateway_api.SCHEMA)]
    return "\n".join(lines) + "\n"


def tables(roots: Sequence[Message]) -> Iterator[str]:
    """Yields the field tables of these resource kinds."""
    parts = _parts(roots)
    small = [each for each in parts.values() if _is_small(each, parts)]
    for message in (*roots, *(each for each in parts.values() if each not in roots)):
        if message not in small:
            yield from (f"## {message.title}", "", message.text, "", *_table(message, parts), "")
    yield from (_SMALL_PARTS, table_row("part", "fields"), _RULE * 2 + "|")
    yield from (table_row(each.title, _in_a_line(each, parts)) for each in small)


def _notes() -> Iterator[str]:
    """Yields the table of annotations."""
    yield table_row("annotation", "value", "meaning")
    yield _RULE * 3 + "|"
    for name, note in NOTES.items():
        yield table_row(f"`{PREFIX}{name}`", note.value, note.text)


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
        inner = _inmost(each.type)
        if isinstance(inner, Message) and not each.refused:
            yield each.name, inner


def _parts(roots: Iterable[Message]) -> dict[str, Message]:
    """Returns the types that get their own entry, by title: those used in several fields, and
    nested types that are also resource kinds."""
    places: dict[str, set[tuple[str, str]]] = {}
    found = {each.title: each for root in roots for each in messages(root)}
    for message in found.values():
        for name, inner in _within(message):
            places.setdefault(inner.title, set()).add((message.title, name))
    for root in roots:
        places.get(root.title, set()).add((root.title, ""))
    return {title: each for title, each in found.items() if len(places.get(title, ())) > 1}


def _is_small(part: Message, parts: Mapping[str, Message]) -> bool:
    """Returns whether a type can be described in one line."""
    return len(part.fields) <= _SMALL and all(each.title in parts for _, each in _within(part))


# ---- fields -------------------------------------------------------------------------------------


def _table(message: Message, parts: Mapping[str, Message]) -> list[str]:
    return [table_row("field", "value", "meaning"), _RULE * 3 + "|", *_rows(message, "", parts)]


def _rows(message: Message, path: str, parts: Mapping[str, Message]) -> Iterator[str]:
    """Yields a row for each field, followed by its nested fields unless their type has its own
    entry."""
    for _, same in groupby(message.fields, key=lambda each: each.refused or each.idle or each.name):
        fields = list(same)
        first, inner = fields[0], _inmost(fields[0].type)
        # In a long group, only the first name gets the path prefix.
        before = path if len(fields) <= _SMALL else ""
        others = (f"{before}{each.name}" for each in fields[1:])
        names = ", ".join(f"`{each}`" for each in (f"{path}{first.name}", *others))
        if isinstance(inner, Message) and inner.title not in parts and not first.refused:
            kind = {ListOf: "list", MapOf: f"by {getattr(first.type, 'keys', '')}"}
            is_short = _is_small(inner, parts) and len(inner.fields) <= _SHORT
            more = _in_a_line(inner, parts) if is_short else inner.text
            text = ". ".join(filter(None, (_meaning(first), more.removesuffix("."))))
            yield table_row(names, kind.get(type(first.type), ""), text)
            if not is_short:
                yield from _rows(inner, f"{path}{first.name}.", parts)
        else:
            yield table_row(names, _type(first, parts), _meaning(first))


def _in_a_line(message: Message, parts: Mapping[str, Message]) -> str:
    fields = (f"`{each.name}`: {_type(each, parts)}, {_meaning(each)}" for each in message.fields)
    return f"{message.text} {'; '.join(fields)}".lstrip()


def _inmost(of: FieldType) -> FieldType:
    while isinstance(of, ListOf | MapOf):
        of = of.of
    return of


def _type(row: Field, parts: Mapping[str, Message]) -> str:
    if row.refused or row.idle:
        return ""
    inner = _inmost(row.type)
    if not isinstance(inner, Message):
        return row.type.title
    anchor = "small-parts" if _is_small(inner, parts) else inner.title.lower()
    link = f"[{inner.title}](#{anchor})"
    if isinstance(row.type, MapOf):
        return f"{link} by {row.type.keys}"
    return f"list of {link}" if isinstance(row.type, ListOf) else link


def _meaning(row: Field) -> str:
    if row.refused:
        return f"unsupported: {row.refused}"
    if row.idle:
        return f"ignored: {row.idle}"
    if row.old:
        return f"deprecated; use `{row.old}`"
    words = _inmost(row.type)
    refused = words.refused if isinstance(words, Leaf) else {}
    text = f"{row.text} (needed)" if row.needed else row.text
    return "; ".join((text, *(f"refused: `{word}`: {why}" for word, why in refused.items())))


# ---- limitations by client type -----------------------------------------------------------------


def losses(kinds: Iterable[Kind]) -> Iterator[str]:
    """Yields the rows for fields that some clients do not support. Fields with the same limitations
    share a row. Subset and port policies are omitted because they behave like host policies."""
    for kind in kinds:
        fates: dict[str, dict[Target, str]] = {}
        for target in Target:
            if text := WHOLE[target].get(kind):
                fates.setdefault("all fields", {})[target] = text
            for path, told in LOST[target].get(kind, {}).items():
                if "subsets." not in path and "portLevelSettings." not in path:
                    for field, text in _lost_field(path, told):
                        fates.setdefault(field, {})[target] = text
        together: dict[tuple[str, ...], list[str]] = {}
        for field, texts in fates.items():
            together.setdefault(tuple(texts.get(each, "") for each in Target), []).append(field)
        for cells, fields in together.items():
            yield table_row(f"{kind}: {', '.join(fields)}", *cells)


def _lost_field(path: str, told: str | Mapping[str, str]) -> Iterator[tuple[str, str]]:
    if isinstance(told, str):
        yield f"`{path}`", told
    else:
        yield from ((f"`{path}: {value}`", text) for value, text in told.items())


def table_row(*cells: str) -> str:
    """Formats a Markdown table row."""
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def main(arguments: list[str]) -> None:
    """Writes the page to a file."""
    Path(arguments[0]).write_text(markdown(), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
