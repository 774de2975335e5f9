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

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.xds.ack_state import ABSENT, AckState, Nack
from kvstore.extensions.mesh.xds.dependencies import Lookup
from kvstore.extensions.mesh.xds.session import (
    WILDCARD,
    WILDCARD_TYPES,
    DropCallback,
    OwnListeners,
    Push,
    XdsSession,
)

_ANY: Final = "?"
"""A placeholder version that matches no resource, used when the client's version is unknown."""


class SotwRequest(NamedTuple):
    """A state-of-the-world request. It ACKs or NACKs the last response and lists all
    subscriptions."""

    kind: ResourceType
    names: Sequence[str] = ()
    nonce: str = ""
    """The nonce of the last response that the client saw."""
    error: str | None = None
    """The error message, if this is a NACK."""


class SotwSession(XdsSession):
    """The state-of-the-world xDS session of one gRPC client or Envoy."""

    def __init__(self, lookup: Lookup, own: OwnListeners, on_drop: DropCallback) -> None:
        super().__init__(lookup, own, on_drop)
        self._has_named: set[ResourceType] = set()

    def handle_request(self, request: SotwRequest) -> list[Nack]:
        """Handles a request and returns the resources that it NACKs."""
        state = self.states[request.kind]
        if state.nonce and not request.nonce:
            self._restart(state)
        elif state.nonce and request.nonce != state.nonce:
            # Stale nonce. The client sends its subscriptions again after it receives the last
            # response.
            return []
        is_first, state.opened = not state.opened, True
        is_ack = state.in_flight is not None
        nacks = state.handle_ack(request.nonce, request.error)
        names = set(request.names)
        if state.kind in WILDCARD_TYPES:
            self._set_wildcard(state, names)
        names.discard(WILDCARD)
        if names != state.named:
            self._update_subscriptions(state, names)
        elif not (is_first or is_ack or state.kind in WILDCARD_TYPES):
            # After a cluster update, Envoy waits for endpoints even though it already has them.
            for name in names:
                state.resend(name)
        return nacks

    def _restart(self, state: AckState) -> None:
        """Marks everything to be resent, without removing resources that the client may still be
        using."""
        state.nonce, state.in_flight, state.response_owed = "", None, state.wildcard
        state.acked.clear()
        state.sent.update(dict.fromkeys(state.sent, _ANY))
        state.due.update(dict.fromkeys(state.sent))

    def _set_wildcard(self, state: AckState, names: set[str]) -> None:
        if names:
            self._has_named.add(state.kind)
        # A client that has never named a resource has a wildcard subscription.
        is_wild = WILDCARD in names or not (names or state.kind in self._has_named)
        if is_wild and not state.wildcard:
            self._subscribe_wildcard(state)
        elif state.wildcard and not is_wild:
            self._unsubscribe_wildcard(state)

    def _update_subscriptions(self, state: AckState, names: set[str]) -> None:
        for name in state.named - names:
            state.named.discard(name)
            state.drop(name)
            if state.wildcard:
                # The client cannot know whether the wildcard still covers this resource, so respond
                # explicitly.
                state.due[name] = None
                state.response_owed = True
        self._subscribe(state, names - state.named)
        self.dependencies.may_have_unused = True

    def _push(self, state: AckState, *, may_remove: bool) -> Push | None:
        is_full = state.kind in WILDCARD_TYPES
        versions, removed, blocked = self._diff(state, may_remove=may_remove, complete=is_full)
        if (is_full and blocked) or not (versions or removed or state.response_owed):
            return None
        for name in removed:
            state.drop(name)
        # Resources that may not be removed yet are still in `sent`.
        names = state.sent | versions if is_full else versions
        present = [name for name, version in names.items() if version and self._exists(state, name)]
        absent = [name for name, version in versions.items() if version == ABSENT]
        return Push(state.kind, self._mark_sent(state, versions), present, absent)

    def _exists(self, state: AckState, name: str) -> bool:
        resource = self._lookup(Reference(state.kind, name))
        return resource is not None and resource.version != ABSENT
