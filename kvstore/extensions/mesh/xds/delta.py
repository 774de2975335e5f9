"""Incremental (delta) xDS, which Envoy uses: requests and responses carry only differences."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.xds.ack_state import ABSENT, AckState, Nack
from kvstore.extensions.mesh.xds.session import WILDCARD, WILDCARD_TYPES, Push, XdsSession


class DeltaRequest(NamedTuple):
    """A delta request. It can acknowledge a response and change subscriptions at the same time."""

    kind: ResourceType
    subscribe: Sequence[str] = ()
    unsubscribe: Sequence[str] = ()
    initial_versions: Mapping[str, str] = {}
    """Resource versions, by name, that the client retains from a previous connection."""
    nonce: str = ""
    """The nonce of the response being ACKed or NACKed."""
    error: str | None = None
    """The error message, if this is a NACK."""


class DeltaSession(XdsSession):
    """The delta xDS session of one Envoy."""

    def handle_request(self, request: DeltaRequest) -> list[Nack]:
        """Handles a request and returns the resources that it NACKs."""
        state = self.states[request.kind]
        nacks = state.handle_ack(request.nonce, request.error) if request.nonce else []
        if state.opened and not (
            request.subscribe or request.unsubscribe or request.initial_versions
        ):
            return nacks
        is_first, state.opened = not state.opened, True
        # Ignore retained endpoint versions: a cluster may still be waiting for endpoints that the
        # previous server never sent.
        initial_versions = (
            request.initial_versions if state.kind is not ResourceType.ENDPOINTS else {}
        )
        for name, version in initial_versions.items():
            state.sent[name] = state.acked[name] = version
            state.due[name] = None
        names_nothing = is_first and not (request.subscribe or request.unsubscribe)
        if WILDCARD in request.subscribe or (names_nothing and state.kind in WILDCARD_TYPES):
            self._subscribe_wildcard(state)
        names = [name for name in request.subscribe if name != WILDCARD]
        self._subscribe(state, names, initial_versions)
        if request.unsubscribe:
            for name in request.unsubscribe:
                self._unsubscribe(state, name)
            self._prune()
        return nacks

    def without_retained(self, request: DeltaRequest) -> DeltaRequest:
        """Reduces a request to the resources that the client lacks, for a member whose state may be
        older than the client's. The session then neither replaces nor removes the others."""
        retained = request.initial_versions
        if not retained:
            return request
        state = self.states[request.kind]
        state.opened = state.response_owed = True  # any response resets Envoy's reconnect backoff
        names = [name for name in request.subscribe if name != WILDCARD and name not in retained]
        return DeltaRequest(request.kind, names)

    def _unsubscribe(self, state: AckState, name: str) -> None:
        if name == WILDCARD:
            self._unsubscribe_wildcard(state)
        elif name in state.named:
            state.named.discard(name)
            if state.wildcard:
                # The client cannot know whether the wildcard still covers this resource, so send or
                # remove it explicitly.
                state.sent[name] = ABSENT
                state.due[name] = None
            else:
                state.drop(name)

    def _push(self, state: AckState, *, may_remove: bool) -> Push | None:
        # The first response must be complete, because the client reports ready once it has it.
        versions, removed, blocked = self._diff(
            state, may_remove=may_remove, complete=state.response_owed
        )
        if not (versions or removed or state.response_owed) or (state.response_owed and blocked):
            return None
        for name in removed:
            state.drop(name)
        present = [name for name, version in versions.items() if version != ABSENT]
        removed += [name for name, version in versions.items() if version == ABSENT]
        return Push(state.kind, self._mark_sent(state, versions), present, removed)
