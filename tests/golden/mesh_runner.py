"""Renders the xDS resources that a configuration produces as a YAML diff against the defaults.

Parts that are the same without any configuration are omitted, and null marks a removed part. With
an empty configuration, everything is rendered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import yaml
from google.protobuf.json_format import MessageToDict

from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.resources import Reference, Resource, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.names import ServiceName

_MAPS = ("json_format", "typed_per_filter_config", "context_extensions", "policies")
SUFFIX = ".svc.cluster.local"


def render(
    documents: Iterable[AnyResource],
    services: Mapping[ServiceName, Any],
    clients: Mapping[str, XdsClient],
    first: Mapping[str, Iterable[Reference]] | None = None,
) -> str:
    """Returns each proxy's resources as YAML. `first` names additional resources that a proxy
    requests."""
    documents = list(documents)
    found = {}
    for name, client in clients.items():
        more = (first or {}).get(name, ())
        defaults = (
            _everything(Translation(Policies([]), services), client, more) if documents else {}
        )
        now = _everything(Translation(Policies(documents), services), client, more)
        cut = {}
        for key, (kind, value) in now.items():
            plain = defaults.get(key) or defaults.get(_like(key)) or (kind, {})
            if (left := _difference(value, plain[1])) not in (None, {}):
                cut[key] = left
        if cut:
            found[name] = cut
    text: str = yaml.dump(found, Dumper=_Dumper, sort_keys=False, width=96, allow_unicode=True)
    return text


def _everything(
    translation: Translation, client: XdsClient, more: Iterable[Reference]
) -> dict[str, tuple[ResourceType, Any]]:
    """Returns all resources of a client by short name."""
    found: dict[str, tuple[ResourceType, Any]] = {}
    pending = [*translation.own(client), *more]
    while pending:
        kind, name = pending.pop(0)
        result = translation.build(kind, name, client)
        short = f"{kind.name.lower()} {name}".replace(SUFFIX, "")
        if result.resource and short not in found:
            found[short] = (kind, _to_yaml(result.resource))
            pending = [*result.refers_to, *pending]
    return found


def _to_yaml(resource: Resource) -> Any:
    """Converts a resource to YAML types."""
    from envoy.config.cluster.v3.cluster_pb2 import Cluster
    from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
    from envoy.config.listener.v3.listener_pb2 import Listener
    from envoy.config.route.v3.route_pb2 import RouteConfiguration

    types = {
        ResourceType.CLUSTER: Cluster,
        ResourceType.ENDPOINTS: ClusterLoadAssignment,
        ResourceType.LISTENER: Listener,
        ResourceType.ROUTES: RouteConfiguration,
    }
    message = types[resource.type].FromString(resource.body)
    if resource.type is ResourceType.ENDPOINTS:
        return {"endpoints": list(_endpoints(message))}
    return _tidy(MessageToDict(message, preserving_proto_field_name=True))


def _endpoints(message: Any) -> Iterator[str]:
    """Formats each endpoint as one line with its address, priority and locality weight."""
    for group in message.endpoints:
        locality = f"{group.locality.region}/{group.locality.zone}"
        for each in group.lb_endpoints:
            at = each.endpoint.address.socket_address
            weight = group.load_balancing_weight.value
            address = f"{at.address}:{at.port_value}"
            yield f"{locality} {address}, priority {group.priority}, weight {weight}"


def _tidy(value: Any) -> Any:
    """Removes type URLs and shortens names."""
    if isinstance(value, dict):
        # Sort maps, which are unordered, but preserve the order of message fields.
        maps = {key: dict(sorted(value[key].items())) for key in _MAPS if key in value}
        return {key: _tidy(each) for key, each in (value | maps).items() if key != "@type"}
    if isinstance(value, list):
        return [_tidy(each) for each in value]
    return value.replace(SUFFIX, "") if isinstance(value, str) else value


def _like(key: str) -> str:
    """Returns the default cluster against which a new one is compared."""
    parts = key.split("|")
    known = "|".join([*parts[:2], "", *parts[3:]])
    return known if len(parts) == 4 and parts[2] else f"{parts[0]}|8080||payment.shop"


def _difference(value: Any, defaults: Any) -> Any:
    """Returns the differences, or None if there are none."""
    if value == defaults:
        return None
    if isinstance(value, dict) and isinstance(defaults, dict):
        changed = {key: _difference(each, defaults.get(key)) for key, each in value.items()}
        removed = dict.fromkeys(key for key in defaults if key not in value and key != "name")
        return {key: each for key, each in changed.items() if each is not None} | removed
    if isinstance(value, list) and isinstance(defaults, list) and _has_parts(value):
        changed = [
            _difference(each, _alike(each, defaults)) for each in value if each not in defaults
        ]
        names = {each.get("name") for each in value}
        removed = [{"removed": each["name"]} for each in defaults if each.get("name") not in names]
        # Both chains of a listener have the same filters.
        return [each for at, each in enumerate(changed) if each not in changed[:at]] + removed * (
            not changed
        )
    return value


def _has_parts(value: list[Any]) -> bool:
    return bool(value) and isinstance(value[0], dict)


def _alike(value: dict[str, Any], among: list[Any]) -> Any:
    """Returns the list element against which a value is compared."""
    named = [each for each in among if each.get("name") == value.get("name")]
    return named[0] if named else among[0] if len(among) == 1 else None


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that indents lists under their key."""

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        super().increase_indent(flow, False)

    def ignore_aliases(self, data: Any) -> bool:
        return True
