"""Parses resources from manifests and from the store.

A manifest may contain any number of YAML or JSON resources, optionally in a `kind: List`. All
errors and warnings of a file are reported together, each with its line and field.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import (
    DocumentError,
    SourceNode,
    node_from_json,
    parse_yaml_stream,
)
from kvstore.extensions.mesh.gateway_api import schema as gateway_api
from kvstore.extensions.mesh.gateway_api.values import GROUP, KUBERNETES_NAMESPACE, Namespace, Route
from kvstore.extensions.mesh.limits import PROBLEMS_MAX, RESOURCES_MAX
from kvstore.extensions.mesh.names import (
    DEFAULT_SCOPE,
    ResourceName,
    Scope,
    check_resource_name,
    host_of_service,
    resource_of_key,
)
from kvstore.extensions.mesh.resources.access import (
    AUTHORIZATION_POLICY,
    PEER_AUTHENTICATION,
    REQUEST_AUTHENTICATION,
    AuthorizationPolicy,
    RequestAuthentication,
)
from kvstore.extensions.mesh.resources.egress_policy import SIDECAR
from kvstore.extensions.mesh.resources.endpoint_slices import (
    DISCOVERY,
    ENDPOINT_SLICE,
    EndpointSlice,
    with_labels,
)
from kvstore.extensions.mesh.resources.gateway import GATEWAY, GatewayAnnotations
from kvstore.extensions.mesh.resources.model import (
    LATER_KINDS,
    AnyResource,
    Kind,
    MeshResource,
    Remark,
)
from kvstore.extensions.mesh.resources.registry_entries import (
    KUBERNETES_SERVICE,
    SERVICE_ENTRY,
    WORKLOAD_ENTRY,
    KubernetesService,
)
from kvstore.extensions.mesh.resources.routing import VIRTUAL_SERVICE, VirtualService
from kvstore.extensions.mesh.resources.settings import (
    INSTALLATION,
    ISTIO_OPERATOR,
    as_operator,
    has_settings,
)
from kvstore.extensions.mesh.resources.traffic import DESTINATION_RULE
from kvstore.extensions.mesh.schema.annotations import read_annotations
from kvstore.extensions.mesh.schema.fields import (
    FieldProblem,
    InvalidFieldsError,
    Message,
    ParseLimitError,
    Reader,
)
from kvstore.extensions.mesh.schema.targets import with_selector
from kvstore.extensions.mesh.schema.unsupported import KINDS, KUBERNETES_GROUPS
from kvstore.model.fields import ServiceName
from kvstore.model.names import ValidationError, check_label

FILE_BYTES_MAX: Final = 4 * 1024**2
"""Maximum size of a manifest."""
RESOURCE_BYTES_MAX: Final = 512 * 1024
"""Maximum size of a stored resource."""

SCHEMA: Final[Mapping[Kind, Message]] = {
    Kind.VIRTUAL_SERVICE: VIRTUAL_SERVICE,
    Kind.DESTINATION_RULE: DESTINATION_RULE,
    Kind.SERVICE_ENTRY: SERVICE_ENTRY,
    Kind.WORKLOAD_ENTRY: WORKLOAD_ENTRY,
    Kind.PEER_AUTHENTICATION: PEER_AUTHENTICATION,
    Kind.AUTHORIZATION_POLICY: AUTHORIZATION_POLICY,
    Kind.REQUEST_AUTHENTICATION: REQUEST_AUTHENTICATION,
    Kind.GATEWAY: GATEWAY,
    Kind.SERVICE: KUBERNETES_SERVICE,
    Kind.ENDPOINT_SLICE: ENDPOINT_SLICE,
    Kind.NAMESPACE: KUBERNETES_NAMESPACE,
    Kind.SIDECAR: SIDECAR,
    Kind.ISTIO_OPERATOR: ISTIO_OPERATOR,
    **gateway_api.SCHEMA,
}
_ISTIO: Final = "networking.istio.io"
_GROUPS: Final = {
    Kind.PEER_AUTHENTICATION: "security.istio.io",
    Kind.AUTHORIZATION_POLICY: "security.istio.io",
    Kind.REQUEST_AUTHENTICATION: "security.istio.io",
    Kind.SERVICE: "",
    Kind.ENDPOINT_SLICE: DISCOVERY,
    Kind.NAMESPACE: "",
    Kind.ISTIO_OPERATOR: INSTALLATION,
    **dict.fromkeys(gateway_api.SCHEMA, GROUP),
}
"""The API group of each kind that is not in `_ISTIO`."""
_VERSIONS: Final = ("v1", "v1beta1", "v1alpha3")
"""Versions that Istio treats as equivalent. Resources are stored with the first."""
_OTHER_VERSIONS: Final = {
    GROUP: gateway_api.VERSIONS,
    INSTALLATION: ("v1alpha1",),
    DISCOVERY: ("v1", "v1beta1"),
}
"""Accepted versions of the other groups."""
_MESH_GROUPS: Final = (_ISTIO, "security.istio.io", GROUP)
"""Mesh API groups. An unknown kind in one of these is an error."""
_TYPO_SIMILARITY: Final = 0.85
"""Similarity above which a group is considered a typo of a mesh group. `networking.k8s.io`
(Ingress) is below it."""
_AMBIGUOUS_KINDS: Final = (
    Kind.AUTHORIZATION_POLICY,
    Kind.ENDPOINT_SLICE,
    Kind.GATEWAY,
    Kind.NAMESPACE,
    Kind.SERVICE,
    Kind.VIRTUAL_SERVICE,
)
"""Kind names that Kubernetes extensions also use, such as Knative's Service and Linkerd's
AuthorizationPolicy."""

_MANAGED: Final = frozenset(
    ("creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "finalizers")
    + ("generateName", "generation", "managedFields", "ownerReferences", "resourceVersion")
    + ("selfLink", "uid")
)
"""Metadata fields that Kubernetes manages. They are not stored."""
_ENVELOPE: Final = frozenset(("apiVersion", "kind", "metadata", "status"))
"""The top-level fields of every kind, other than `spec`."""
_TEMPLATE: Final = re.compile(rb"\{\{-? *(if|range|with|include|define|template|\.)")
"""Matches Helm template directives, which are not valid YAML until rendered."""
_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_DRY_RUN: Final = "istio.io/dry-run"


class Problem(NamedTuple):
    """An error or warning in a manifest."""

    source: str
    """The file name."""
    line: int
    """1-based line number, or 0 if unknown."""
    field: str
    """A path such as `spec.http[0].timeout`, or empty for the whole resource."""
    text: str
    is_warning: bool = False
    resource: str = ""
    """The resource's title, such as `VirtualService shop/payment`, if it could be parsed."""

    def __str__(self) -> str:
        at = f"{self.source}:{self.line}" if self.line else self.source or self.resource
        return ": ".join(part for part in (at, self.field, self.text) if part)


class ParseResult(NamedTuple):
    """The result of parsing a manifest."""

    resources: tuple[AnyResource, ...]
    """The valid resources."""
    problems: tuple[Problem, ...]
    """Errors and warnings, in file order."""

    @property
    def errors(self) -> tuple[Problem, ...]:
        """The errors, without warnings. A manifest with errors must not be applied."""
        return tuple(each for each in self.problems if not each.is_warning)


def read(content: bytes | str, source: str, scope: Scope = DEFAULT_SCOPE) -> ParseResult:
    """Parses a manifest. `source` is the file name, and `scope` supplies the defaults for short
    names."""
    if isinstance(content, str):
        content = content.encode("utf-8", "replace")
    if len(content) > FILE_BYTES_MAX:
        text = f"file is too large: {len(content)} bytes (maximum {FILE_BYTES_MAX})"
        return ParseResult((), (Problem(source, 0, "", text),))
    resources: dict[bytes, AnyResource] = {}
    problems: list[Problem] = []
    try:
        for node in _iter_resources(parse_yaml_stream(content, source)):
            _read_into(node, source, scope, resources, problems)
            if sum(not each.is_warning for each in problems) >= PROBLEMS_MAX:
                break
    except DocumentError as error:
        problem = _file_problem(error, source)
        if _TEMPLATE.search(content):
            text = (
                f"{problem.text}; the file looks like a template: render it first (`helm template`)"
            )
            problem = problem._replace(text=text)
        problems.append(problem)
    return ParseResult(tuple(resources.values()), tuple(problems))


def _file_problem(error: DocumentError, source: str) -> Problem:
    if error.source_node is not None:
        return Problem(source, error.source_node.line, error.source_node.field, error.problem)
    text = str(error).removeprefix(source)
    at = re.match(r":([0-9]+): ", text)
    if at is None:
        return Problem(source, 0, "", text.removeprefix(": "))
    return Problem(source, int(at[1]), "", text[at.end() :])


def _iter_resources(nodes: list[SourceNode]) -> Iterator[SourceNode]:
    """Yields each resource, expanding lists."""
    count = 0
    for node in nodes:
        fields = node.pairs()
        is_list = "items" in fields and "spec" not in fields
        inner = [each.as_root() for each in fields["items"].items()] if is_list else [node]
        for each in inner:
            count += 1
            if count > RESOURCES_MAX:
                raise each.error(f"file has more than {RESOURCES_MAX} resources; split it")
            yield each


def _read_into(
    node: SourceNode,
    source: str,
    scope: Scope,
    resources: dict[bytes, AnyResource],
    problems: list[Problem],
) -> None:
    reader = Reader(scope)
    resource, title = _resource(node, reader)
    if resource is not None and resource.key in resources and resource.kind not in LATER_KINDS:
        reader.problems.append(
            FieldProblem(
                node.line, "", f"{resource} is defined twice in this file", is_warning=False
            )
        )
    elif resource is not None:
        problems += duplicate_warning(resources.get(resource.key), resource, source)
        resources[resource.key] = resource
    problems.extend(
        Problem(source, each.line, each.field, each.text, each.is_warning, title)
        for each in reader.problems
    )


def duplicate_warning(
    earlier: AnyResource | None, later: AnyResource, source: str
) -> list[Problem]:
    """Returns a warning if a resource replaces a different one of the same name. Manifests often
    repeat their Namespace, so `LATER_KINDS` may occur twice; the last applies, as with kubectl."""
    if earlier is None or earlier.written == later.written:
        return []
    text = f"{later} is defined twice, with differences; the last definition applies"
    return [Problem(source, 0, "", text, is_warning=True)]


def _resource(node: SourceNode, reader: Reader) -> tuple[AnyResource | None, str]:
    """Returns a resource and its title. The resource is None if it is invalid or skipped."""
    title = ""
    try:
        fields = as_operator(node.pairs(), reader)
        kind = _kind(node, fields)
        if kind is None:
            written, version = fields["kind"].text(), fields["apiVersion"].text()
            what = f"{written:.100} ({version:.100})"
            reader.warn(node, f"skipped {what}: not a mesh resource")
            return None, title
        name, metadata = _metadata(node, fields, reader.scope)
        if kind is Kind.NAMESPACE:
            own = (
                fields["metadata"]
                .pairs()["name"]
                .read(lambda it: check_label(it.text(), "namespace"))
            )
            name = ResourceName(own, own)
            del metadata["namespace"]
        title = f"{kind} {name}"
        reader.scope = reader.scope._replace(namespace=name.namespace)
        spec = node.without(_ENVELOPE) if kind is Kind.ENDPOINT_SLICE else _spec(node, fields)
        annotations = read_annotations(kind, fields["metadata"].pairs().get("annotations"), reader)
        return _build_resource(kind, name, metadata, annotations, spec, reader), title
    except DocumentError as error:
        at = error.source_node or node
        reader.problems.append(FieldProblem(at.line, at.field, error.problem or str(error), False))
    except InvalidFieldsError, ParseLimitError:
        pass
    return None, title


def _spec(node: SourceNode, fields: Mapping[str, SourceNode]) -> SourceNode:
    for unknown in fields.keys() - _ENVELOPE - {"spec"}:
        raise fields[unknown].error("unknown field; does it belong under spec?")
    spec = fields.get("spec")
    return node.empty("spec") if spec is None or spec.is_empty else spec


def _build_resource(
    kind: Kind,
    name: ResourceName,
    metadata: dict[str, Any],
    annotations: GatewayAnnotations,
    spec: SourceNode,
    reader: Reader,
) -> AnyResource:
    reader.root = SCHEMA[kind]
    value, written = reader.read(SCHEMA[kind], spec)
    if isinstance(value, KubernetesService):
        service = ServiceName(name.namespace, name.name)
        value = replace(value, host=host_of_service(service, reader.scope.domain))
    if isinstance(value, EndpointSlice):
        value = spec.read(lambda _: with_labels(value, metadata.get("labels", {})))
    if isinstance(value, Namespace):
        value = Namespace(metadata.get("labels", {}))
    if isinstance(value, AuthorizationPolicy | RequestAuthentication):
        written = with_selector(written)
    if isinstance(value, AuthorizationPolicy):
        dry_run = metadata.get("annotations", {}).get(_DRY_RUN) == "true"
        value = replace(value, dry_run=dry_run)
    if isinstance(value, VirtualService | Route):
        value = replace(value, annotations=annotations)
    group = _GROUPS.get(kind, _ISTIO)
    return MeshResource(
        kind,
        name,
        value,
        {
            "apiVersion": f"{group}/{_versions(group)[0]}".lstrip("/"),
            "kind": gateway_api.title_of(kind),
            "metadata": metadata,
            **(written if kind is Kind.ENDPOINT_SLICE else {"spec": written}),
        },
        guessed=frozenset(reader.guessed),
        lines=reader.lines,
        remarks=tuple(Remark(each.field, each.text) for each in reader.problems),
    )


def _kind(node: SourceNode, fields: Mapping[str, SourceNode]) -> Kind | None:
    """Returns a resource's kind, or None for the unrelated resources that Kubernetes manifests
    often contain."""
    for name in ("kind", "apiVersion"):
        if name not in fields:
            raise node.error(f"{name} is required; every resource needs apiVersion and kind")
    written, version = fields["kind"].text(), fields["apiVersion"].text()
    group, _, number = version.rpartition("/")
    kind = gateway_api.parse_kind(written, group)
    expected_group = _GROUPS.get(kind, _ISTIO) if kind else ""
    if kind and group == expected_group:
        if number not in (versions := _versions(group)):
            raise fields["apiVersion"].error(f"unknown version {number:.40}; use {versions[0]}")
        return kind if kind is not Kind.ISTIO_OPERATOR or has_settings(fields) else None
    is_shared = kind in _AMBIGUOUS_KINDS and not KUBERNETES_GROUPS.fullmatch(group)
    if not _is_mesh_group(group) and (kind is None or is_shared):
        return None
    others = KINDS if group.endswith("istio.io") else gateway_api.KINDS
    if written in others:
        raise fields["kind"].error(f"{written} is not supported: {others[written]}")
    if kind:
        article = "an" if written[0] in "AEH" else "a"
        expected = f"{expected_group}/{_versions(expected_group)[0]}".lstrip("/")
        if written == "Gateway":
            expected += f", or {GROUP}/v1 if it has listeners"
        raise fields["apiVersion"].error(f"{article} {written} requires apiVersion: {expected}")
    near = difflib.get_close_matches(written[:40], list(Kind), 1, 0.7)
    hint = f"did you mean {near[0]}?" if near else f"supported kinds: {', '.join(Kind)}"
    if group.endswith("istio.io"):
        raise fields["kind"].error(f"unknown kind {written:.40}; {hint}")
    raise fields["apiVersion"].error(f"unknown kind {written:.40} in group {group:.60}; {hint}")


def _versions(group: str) -> tuple[str, ...]:
    return _OTHER_VERSIONS.get(group, _VERSIONS)


def _is_mesh_group(group: str) -> bool:
    """Returns whether a group is a mesh API group or a likely typo of one."""
    is_near = difflib.get_close_matches(group[:60], _MESH_GROUPS, 1, _TYPO_SIMILARITY)
    return group.endswith("istio.io") or bool(is_near)


def _metadata(
    node: SourceNode, fields: Mapping[str, SourceNode], scope: Scope
) -> tuple[ResourceName, dict[str, Any]]:
    if "metadata" not in fields or not fields["metadata"].is_mapping:
        raise node.error("metadata with a name is required")
    entries = {name: each for name, each in fields["metadata"].pairs().items() if not each.is_empty}
    if "name" not in entries:
        raise fields["metadata"].error("name is required")
    name = entries.pop("name").read(lambda each: check_resource_name(each.text()))
    namespace = scope.namespace
    if "namespace" in entries:
        namespace = entries.pop("namespace").read(
            lambda each: check_label(each.text(), "namespace")
        )
    metadata: dict[str, Any] = {"name": name, "namespace": namespace}
    for what in ("labels", "annotations"):
        if what in entries:
            pairs = entries.pop(what).pairs()
            metadata[what] = {key: each.text() for key, each in pairs.items() if key != _APPLIED}
    for unknown in entries.keys() - _MANAGED:
        raise entries[unknown].error(
            "unknown field; valid fields: name, namespace, labels, annotations"
        )
    return ResourceName(namespace, name), metadata


# ---- storage ------------------------------------------------------------------------------------


def encode(resource: AnyResource) -> bytes:
    """Serializes a resource for the store. Raises `ValidationError` if it is too large."""
    value = json.dumps(resource.written, ensure_ascii=False, separators=(",", ":")).encode()
    if len(value) > RESOURCE_BYTES_MAX:
        raise ValidationError(
            f"{resource} is too large: {len(value)} bytes (maximum {RESOURCE_BYTES_MAX}); split it"
        )
    return value


def decode(key: bytes, value: bytes, created: int = 0, scope: Scope = DEFAULT_SCOPE) -> AnyResource:
    """Parses the resource stored under a key. Raises `ValidationError` if the value is not a valid
    resource.

    This takes about a millisecond, so callers should decode large sets in batches.
    """
    kind, name = resource_of_key(key)
    if len(value) > RESOURCE_BYTES_MAX:
        raise ValidationError(
            f"value is too large: {len(value)} bytes (maximum {RESOURCE_BYTES_MAX})"
        )
    try:
        node = node_from_json(json.loads(value), "")
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"value is not JSON: {error}") from None
    reader = Reader(scope._replace(namespace=name.namespace))
    resource, _ = _resource(node, reader)
    if resource is None:
        # Without an error there is a warning that the kind is not a mesh resource.
        problem = min(reader.problems, key=lambda each: each.is_warning)
        raise ValidationError(f"{problem.field}: {problem.text}" if problem.field else problem.text)
    if (resource.kind.lower(), resource.name) != (kind, name):
        raise ValidationError(f"value is {resource}, which does not match its key")
    return replace(resource, created=created)


def reread(resource: AnyResource, scope: Scope) -> AnyResource:
    """Parses a resource again in another scope, where its host names may resolve differently."""
    reader = Reader(scope._replace(namespace=resource.name.namespace))
    found, _ = _resource(node_from_json(dict(resource.written), ""), reader)
    if found is None:
        return resource
    return replace(found, created=resource.created, remarks=resource.remarks, lines=resource.lines)
