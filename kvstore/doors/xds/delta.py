"""Incremental (delta) xDS, which Envoy uses: requests and responses carry only differences."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.doors.xds.dialogue import WILD_KINDS, WILDCARD, Dialogue, Push
from kvstore.doors.xds.lanes import ABSENT, Lane, Refusal
from kvstore.mesh.envoy.resources import ResourceType

__all__ = ("DeltaDialogue", "DeltaRequest")


class DeltaRequest(NamedTuple):
    """A delta request. It can acknowledge a response and change subscriptions at the same time."""

    kind: ResourceType
    subscribe: Sequence[str] = ()
    unsubscribe: Sequence[str] = ()
    known: Mapping[str, str] = {}
    """Resource versions, by name, that the client retains from a previous connection."""
    nonce: str = ""
    """The nonce of the response being ACKed or NACKed."""
    error: str | None = None
    """The error message, if this is a NACK."""


class DeltaDialogue(Dialogue):
    """The delta xDS session of one Envoy."""

    def ask(self, request: DeltaRequest) -> list[Refusal]:
        """Handles a request and returns the resources that it NACKs."""
        lane = self.lanes[request.kind]
        refusals = lane.land(request.nonce, request.error) if request.nonce else []
        if lane.opened and not (request.subscribe or request.unsubscribe or request.known):
            return refusals
        is_first, lane.opened = not lane.opened, True
        # Ignore retained endpoint versions: a cluster may still be waiting for endpoints that the
        # previous server never sent.
        known = request.known if lane.kind is not ResourceType.ENDPOINTS else {}
        for name, version in known.items():
            lane.sent[name] = lane.acked[name] = version
            lane.due[name] = None
        if is_first and lane.kind in WILD_KINDS and not (request.subscribe or request.unsubscribe):
            self._widen(lane)
        for name in request.subscribe:
            if name == WILDCARD:
                self._widen(lane)
            else:
                self._name(lane, name, knows=name in known)
        if request.unsubscribe:
            for name in request.unsubscribe:
                self._leave(lane, name)
            self._forget()
        return refusals

    def _leave(self, lane: Lane, name: str) -> None:
        if name == WILDCARD:
            self._narrow(lane)
        elif name in lane.named:
            lane.named.discard(name)
            if lane.wild:
                # The client cannot know whether the wildcard still covers this resource, so send or
                # remove it explicitly.
                lane.sent[name] = ABSENT
                lane.due[name] = None
            else:
                lane.forget(name)

    def _push(self, lane: Lane, *, losing: bool) -> Push | None:
        # The first response must be complete, because the client reports ready once it has it.
        told, lost, waits = self._news(lane, losing=losing, at_once=lane.owes)
        if not (told or lost or lane.owes) or (lane.owes and waits):
            return None
        for name in lost:
            lane.forget(name)
        there = [name for name, version in told.items() if version != ABSENT]
        lost += [name for name, version in told.items() if version == ABSENT]
        return Push(lane.kind, self._launch(lane, told), there, lost)
