"""The data of a Consul service in `Instance.extra`, whose fields `services` lists.

It is part of the stored format, so a member without Consul's API loads this module when it meets
such an instance. It must stay cheap to import.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvstore.base.extension import InstanceRules
from kvstore.model.checks.addresses import is_ip
from kvstore.model.fields import Status
from kvstore.model.instances import Instance

_STATUSES: Final = {Status.UP: "passing", Status.DEGRADED: "warning", Status.UNKNOWN: ""}
CONSUL_KEY: Final = "consul"
"""Key of the Consul-specific data in an instance's `extra`."""
AGENT_MANAGED: Final = "agent"
"""Key in that data that marks a service from a definition file, whose heartbeats an agent sends."""
MAINTENANCE_FIELDS: Final = ("maintenance", "of_node")
"""Keys in that data that are stored while the instance is in maintenance mode."""


def consul_data(instance: Instance) -> Mapping[str, Any]:
    """Returns the instance's Consul-specific data. The content is untrusted."""
    data = instance.extra.get(CONSUL_KEY)
    return data if isinstance(data, dict) else {}


def is_agent_managed(instance: Instance) -> bool:
    """Returns whether `kvstore agent run` registered the service from a definition file."""
    return bool(consul_data(instance).get(AGENT_MANAGED))


def node_of(instance: Instance) -> str:
    """Returns the name of the instance's node."""
    return consul_string(instance, "node") or instance.address


def node_address_of(instance: Instance) -> str:
    """Returns the address of the instance's node, as recorded in the instance."""
    data = consul_data(instance)
    if data.get("own") is False:
        return instance.address
    node = node_of(instance)
    return consul_string(instance, "at") or (node if is_ip(node) else instance.address)


def consul_string(instance: Instance, field: str) -> str:
    """Returns a string in the Consul-specific data, or "" if it is missing or has another type."""
    text = consul_data(instance).get(field)
    return text if isinstance(text, str) else ""


def consul_status(status: Status) -> str:
    """Maps a status to a Consul check status. "" means that there is no check."""
    return _STATUSES.get(status, "critical")


def merge_registration(requested: Instance, before: Instance) -> Instance:
    """Returns `requested` with what an agent's registration must retain of the stored instance."""
    if is_agent_managed(requested):
        # The override is preserved, and so are its reason and whether it belongs to the node.
        stored = consul_data(before)
        kept = {name: stored[name] for name in MAINTENANCE_FIELDS if name in stored}
        data = {**consul_data(requested), **kept}
        if "tags" in stored and stored.get("file_tags", False) == data.get("file_tags"):
            # Overridden tags remain until the definition file's tags change.
            requested, data["tags"] = requested._replace(tags=before.tags), stored["tags"]
        requested = requested._replace(extra={**requested.extra, CONSUL_KEY: data})
    return requested


INSTANCE_RULES: Final = InstanceRules(
    merge=merge_registration,
    is_portless=True,
    trusts_first_result=lambda instance: bool(consul_data(instance).get("checks")),
)
