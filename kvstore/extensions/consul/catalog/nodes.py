"""Consul node records: address, metadata, checks and maintenance mode. Performs no I/O.

Most nodes have no stored record. They are derived from the addresses that instances have or
register from.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from kvstore.base.parsing.go_values import as_object, json_object
from kvstore.extensions.consul.checks.definitions import STATUSES, CheckDefinition, CheckRequest
from kvstore.extensions.consul.checks.states import (
    OUTPUT_TOO_LARGE,
    CheckState,
    after_node_check,
    with_maintenance,
)
from kvstore.model.instances import Instance
from kvstore.model.limits import DURATION_MAX_S, VALUE_BYTES_MAX
from kvstore.model.names import CONSUL_CATALOG_PREFIX, TooLargeError, ValidationError

ALIVE: Final = "serfHealth"
"""The check that every agent node has. Nodes registered directly in the catalog lack it."""
MAINTENANCE: Final = "_node_maintenance"
TTL_PREFIX: Final = CONSUL_CATALOG_PREFIX + b"ttl/"
SECRET_HEADER: Final = "X-Kvstore-Node-Secret"
"""Takes the place of a token. It makes `catalog/register` a heartbeat, and lets
`catalog/deregister` withdraw a service of the node."""
_MARK_DIGITS: Final = 6


class NameReservedError(ValidationError):
    """Another agent is sending heartbeats for a node of this name."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"node name {name!r:.100} is reserved by another agent; stop that agent and wait for "
            "its heartbeats to expire, or choose another name"
        )


def ttl_key(node: str, check_id: str) -> bytes:
    """Returns the key that exists until a TTL check expires (see `node_keys`)."""
    parts = (quote(each, safe="", errors="surrogateescape") for each in (node, check_id))
    return TTL_PREFIX + "/".join(parts).encode()


class NodeCheck(NamedTuple):
    """A node-level check with its latest result."""

    definition: CheckDefinition
    status: str
    output: str
    since_ms: int
    """When the check entered its current status."""


class ConsulNode(NamedTuple):
    """A node in the Consul catalog."""

    name: str
    address: str
    id: str = ""
    meta: Mapping[str, str] | None = None
    tagged: Mapping[str, str] | None = None
    external: bool = False
    """Whether the node was registered directly in the catalog."""
    checks: tuple[NodeCheck, ...] = ()
    maintenance: str | None = None
    """The reason for maintenance mode, or None if it is disabled."""
    created: int = 0
    revision: int = 0
    """The revision of the node's key."""

    @property
    def has_state(self) -> bool:
        """Whether the node has any state that must be stored."""
        return self.external or bool(self.checks) or self.maintenance is not None

    @property
    def has_live_agent(self) -> bool:
        """Whether a local agent sends heartbeats for the node."""
        check = self.check(ALIVE)
        return check is not None and check.definition.ttl_s > 0 and check.status != "critical"

    def with_attributes(self, new: ConsulNode) -> ConsulNode:
        """Returns this node with the attributes of `new`, retaining its checks and the ID of a live
        agent. Raises `NameReservedError` if `new` has another ID, unless the stored one is from an
        agent of 1.0.0, which may have been upgraded since."""
        is_reserved = (
            self.has_live_agent
            and is_agent_id(self.name, self.id)
            and self.id != agent_id(self.name, "")
        )
        if is_reserved and new.id not in ("", self.id):
            raise NameReservedError(self.name)
        return self._replace(
            address=new.address,
            id=self.id if is_reserved else new.id,
            meta=new.meta,
            tagged=new.tagged,
            external=True,
        )

    def check_states(self) -> list[CheckState]:
        """Returns the checks visible to clients."""
        found = [CheckState(each.definition, each.status, each.output) for each in self.checks]
        if not self.external:
            found.insert(0, ALIVE_AGENT)
        if self.maintenance is not None:
            check = CheckDefinition(
                MAINTENANCE, "Node Maintenance Mode", "maintenance", self.maintenance
            )
            found.append(CheckState(check, "critical"))
        return found

    def apply_to(self, instance: Instance, now_ms: int) -> Instance:
        """Returns a service updated with the node's checks and maintenance mode."""
        status, text = self.worst()
        instance = with_maintenance(instance, self.maintenance, now_ms, of_node=True)
        return after_node_check(instance, status, text, now_ms)

    def worst(self) -> tuple[str, str]:
        """Returns the status and output of the worst check."""
        if not self.checks:
            return "passing", ""
        worst = max(self.checks, key=lambda each: STATUSES.index(each.status))
        return worst.status, f"{worst.definition.id}: {worst.output}"

    def check(self, check_id: str) -> NodeCheck | None:
        """Returns the check with the given ID, or None."""
        return next((each for each in self.checks if each.definition.id == check_id), None)

    def with_check(self, check_request: CheckRequest, now_ms: int) -> ConsulNode:
        """Returns the node with a check added or redefined. A redefined check retains its
        result."""
        existing = self.check(check_request.definition.id)
        if existing is not None:
            new = existing._replace(definition=check_request.definition)
        else:
            new = NodeCheck(
                check_request.definition, check_request.status, check_request.output, now_ms
            )
        if new == existing:
            return self
        return self._replace(checks=(*self.without_check(new.definition.id).checks, new))

    def without_check(self, check_id: str) -> ConsulNode:
        checks = tuple(each for each in self.checks if each.definition.id != check_id)
        return self._replace(checks=checks)

    def after_check_update(
        self, check_id: str, status: str, output: str, now_ms: int
    ) -> ConsulNode:
        """Sets a check's status and output."""
        existing = self.check(check_id)
        if existing is None:
            return self
        since_ms = existing.since_ms if existing.status == status else now_ms
        new = existing._replace(status=status, output=output, since_ms=since_ms)
        checks = tuple(new if each is existing else each for each in self.checks)
        return self._replace(checks=checks)

    def with_short_output(self) -> ConsulNode:
        """Returns the node with the long output of its checks replaced."""
        return self._replace(
            checks=tuple(
                each._replace(output=min(each.output, OUTPUT_TOO_LARGE, key=len))
                for each in self.checks
            )
        )

    # ---- serialization -------------------------------------------------------------------

    def encode(self) -> bytes:
        """Serializes the node for storage. Raises `TooLargeError`."""
        raw: dict[str, Any] = {"address": self.address}
        for field in ("id", "meta", "tagged", "external", "maintenance"):
            value = getattr(self, field)
            if value or (field == "maintenance" and value is not None):
                raw[field] = value
        if self.checks:
            raw["checks"] = [
                {
                    "definition": each.definition.to_json(),
                    "status": each.status,
                    "output": each.output,
                    "since_ms": each.since_ms,
                }
                for each in self.checks
            ]
        text = json.dumps(raw, ensure_ascii=False, sort_keys=True, separators=(",", ":"))
        value = text.encode("utf-8", "replace")
        if len(value) > VALUE_BYTES_MAX:
            raise TooLargeError(f"node is too large: {len(value)} bytes (limit {VALUE_BYTES_MAX})")
        return value

    @staticmethod
    def decode(name: str, value: bytes, created: int, revision: int) -> ConsulNode:
        """Parses the output of `encode`, ignoring any invalid parts."""
        raw = json_object(value)
        maintenance = raw.get("maintenance")
        return ConsulNode(
            name,
            str(raw.get("address") or name),
            str(raw.get("id") or ""),
            _string_map(raw.get("meta")),
            _string_map(raw.get("tagged")),
            raw.get("external") is True,
            tuple(_checks(raw.get("checks"))),
            maintenance if isinstance(maintenance, str) else None,
            created,
            revision,
        )


def _string_map(raw: Any) -> Mapping[str, str] | None:
    return {key: str(value) for key, value in as_object(raw).items()} or None


def _checks(raw: Any) -> Iterator[NodeCheck]:
    for each in raw if isinstance(raw, list) else ():
        definition = CheckDefinition.from_json(as_object(each).get("definition"))
        if definition is not None:
            status, since_ms = str(each.get("status")), each.get("since_ms")
            yield NodeCheck(
                definition,
                status if status in ("passing", "warning") else "critical",
                str(each.get("output", "")),
                since_ms if type(since_ms) is int else 0,
            )


def node_id(name: str) -> str:
    """Derives a stable UUID from the name of a node that has no ID."""
    digits = sha256(name.encode("utf-8", "replace")).hexdigest()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-8{digits[17:20]}-{digits[20:32]}"


def agent_id(name: str, secret: str) -> str:
    """Returns the ID of a local agent's node. Agents of 1.0.0 have no secret.

    The ID is a hash of the secret, so members can verify a secret without storing it. Its last
    digits depend only on the name, and distinguish it from the ID of a node without an agent.
    """
    of_name = node_id(f"agent {name}")
    if not secret:
        return of_name
    return node_id(f"secret {name} {secret}")[:-_MARK_DIGITS] + of_name[-_MARK_DIGITS:]


def is_agent_id(name: str, id_: str) -> bool:
    """Returns whether a node's ID comes from `agent_id`."""
    return id_.endswith(agent_id(name, "")[-_MARK_DIGITS:])


ALIVE_AGENT: Final = CheckState(
    CheckDefinition(ALIVE, "Serf Health Status"), "passing", "Agent alive and reachable"
)
AGENT_FAILED: Final = "Agent not live or unreachable"


def agent_heartbeat(ttl_s: float) -> CheckRequest:
    """Returns a passing `serfHealth` check that fails unless it is registered again in time."""
    definition = ALIVE_AGENT.definition._replace(ttl_s=min(math.ceil(ttl_s), DURATION_MAX_S))
    return CheckRequest(definition, None, ALIVE_AGENT.status, ALIVE_AGENT.output)
