"""State-of-the-world xDS, used by proxyless gRPC clients and optionally by Envoy.

A cluster or listener response contains every resource that the client should have, and the client
drops all others. Endpoint and route responses contain only changed resources. A missing resource is
reported as a resource error, which gRPC honors with GRPC_EXPERIMENTAL_XDS_DATA_ERROR_HANDLING=true;
other clients wait 15 s.

Each request carries the nonce of the last response that the client saw. Some clients get this wrong
and would hang under a strict reading of the protocol. A new stream may start with the previous
stream's nonce (gRPC for Node.js, Envoy 1.28). A client that had no subscriptions of a type for a
while may omit the nonce (gRPC for Java); as in Istio, everything is then resent.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.doors.xds.dialogue import WILD_KINDS, WILDCARD, Dialogue, Dropped, Own, Push
from kvstore.doors.xds.lanes import ABSENT, Lane, Refusal
from kvstore.doors.xds.needs import Look
from kvstore.mesh.envoy.resources import Reference, ResourceType

__all__ = ("WholeDialogue", "WholeRequest")


_ANY: Final = "?"
"""A placeholder version that matches no resource, used when the client's version is unknown."""


class WholeRequest(NamedTuple):
    """A state-of-the-world request. It ACKs or NACKs the last response and lists all
    subscriptions."""

    kind: ResourceType
    names: Sequence[str] = ()
    nonce: str = ""
    """The nonce of the last response that the client saw."""
    error: str | None = None
    """The error message, if this is a NACK."""


class WholeDialogue(Dialogue):
    """The state-of-the-world xDS session of one gRPC client or Envoy."""

    def __init__(self, look: Look, own: Own, dropped: Dropped) -> None:
        super().__init__(look, own, dropped)
        self._has_named: set[ResourceType] = set()

    def ask(self, request: WholeRequest) -> list[Refusal]:
        """Handles a request and returns the resources that it NACKs."""
        lane = self.lanes[request.kind]
        if lane.nonce and not request.nonce:
            self._begin_again(lane)
        elif lane.nonce and request.nonce != lane.nonce:
            # Stale nonce. The client sends its subscriptions again after it receives the last
            # response.
            return []
        is_first, lane.opened = not lane.opened, True
        is_answer = lane.flight is not None
        refusals = lane.land(request.nonce, request.error)
        names = set(request.names)
        if lane.kind in WILD_KINDS:
            self._set_wild(lane, names)
        names.discard(WILDCARD)
        if names != lane.named:
            self._rename(lane, names)
        elif not (is_first or is_answer or lane.kind in WILD_KINDS):
            # After a cluster update, Envoy waits for endpoints even though it already has them.
            for name in names:
                lane.repeat(name)
        return refusals

    def _begin_again(self, lane: Lane) -> None:
        """Marks everything to be resent, without removing resources that the client may still be
        using."""
        lane.nonce, lane.flight, lane.owes = "", None, lane.wild
        lane.acked.clear()
        lane.sent.update(dict.fromkeys(lane.sent, _ANY))
        lane.due.update(dict.fromkeys(lane.sent))

    def _set_wild(self, lane: Lane, names: set[str]) -> None:
        if names:
            self._has_named.add(lane.kind)
        # A client that has never named a resource has a wildcard subscription.
        is_wild = WILDCARD in names or not (names or lane.kind in self._has_named)
        if is_wild and not lane.wild:
            self._widen(lane)
        elif lane.wild and not is_wild:
            self._narrow(lane)

    def _rename(self, lane: Lane, names: set[str]) -> None:
        for name in lane.named - names:
            lane.named.discard(name)
            lane.forget(name)
            if lane.wild:
                # The client cannot know whether the wildcard still covers this resource, so respond
                # explicitly.
                lane.due[name] = None
                lane.owes = True
        for name in names - lane.named:
            self._name(lane, name)
        self.needs.is_loose = True

    def _push(self, lane: Lane, *, losing: bool) -> Push | None:
        is_full = lane.kind in WILD_KINDS
        told, lost, waits = self._news(lane, losing=losing, at_once=is_full)
        if (is_full and waits) or not (told or lost or lane.owes):
            return None
        for name in lost:
            lane.forget(name)
        # Resources that may not be removed yet are still in `sent`.
        names = dict.fromkeys((*lane.named, *lane.sent, *told)) if is_full else told
        there = [name for name in names if self._exists(lane, name)]
        absent = [name for name, version in told.items() if version == ABSENT]
        return Push(lane.kind, self._launch(lane, told), there, absent)

    def _exists(self, lane: Lane, name: str) -> bool:
        shown = self._look(Reference(lane.kind, name))
        return shown is not None and shown.version != ABSENT
