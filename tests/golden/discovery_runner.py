"""Interpreter for xDS traces: one client's requests, resource changes, and the responses.

    client whole                  use state-of-the-world xDS (the default is delta, as for Envoy)
    steady                        start as an Envoy that has accepted l1, r1, c1 and e1
    mean l1 l2                    assign these listeners to the client
    put cluster c1 endpoints:e1   create or update a resource, with its references
    want cluster c1 endpoints:e1  like put, but leave the resource pending
    make cluster c1               generate a pending resource
    drop cluster c1               delete a resource
    ask cluster                   subscribe to `*` or to names; `-name` unsubscribes, and
                                  `name@3` reports a version that the client already has
    ack cluster                   ACK the last response
    nack cluster c1: no good      NACK the last response
    late cluster c1               send a request with a stale nonce (state of the world only)
    blank cluster c1              send a request without a nonce (state of the world only)

Responses are printed as `> kind #nonce name@version … gone: name …`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.xds.delta import DeltaRequest, DeltaSession
from kvstore.extensions.mesh.xds.session import WILDCARD_TYPES, XdsSession
from kvstore.extensions.mesh.xds.sotw import SotwRequest, SotwSession
from tests.support.mesh.discovery_model import NOTHING, ModelResource

KINDS = dict(zip(("cluster", "endpoints", "listener", "routes"), ResourceType, strict=True))
WORDS = {kind: word for word, kind in KINDS.items()}


_STEADY = """
    put cluster c1 endpoints:e1
    put endpoints e1
    put routes r1 cluster:c1
    put listener l1 routes:r1
    mean l1
    ask cluster
    ack cluster
    ask endpoints e1
    ack endpoints
    ask listener
    ack listener
    ask routes r1
    ack routes
"""


class Script:
    """The interpreter of one script, with one xDS client and its resources."""

    def __init__(self) -> None:
        self._resources: dict[Reference, ModelResource] = {}
        self._pending: dict[Reference, ModelResource] = {}
        self._own: list[Reference] = []
        self._names: dict[ResourceType, list[str]] = {kind: [] for kind in ResourceType}
        self._is_sotw = False
        self._session: XdsSession = DeltaSession(
            self._lookup, lambda: self._own, lambda _gone: None
        )

    def _lookup(self, of: Reference) -> ModelResource | None:
        return None if of in self._pending else self._resources.get(of, NOTHING)

    def execute(self, command: str) -> Iterator[str]:
        """Runs one command and yields the responses that the client receives."""
        word, *rest = command.split()
        getattr(self, f"_{word}")(*rest)
        while (push := self._session.next()) is not None:
            found = [f"{name}@{self._version(push.kind, name)}" for name in sorted(push.names)]
            removed = ["gone:", *sorted(push.removed)] if push.removed else []
            yield " ".join(("> " + WORDS[push.kind], f"#{push.nonce}", *found, *removed))

    def _version(self, kind: ResourceType, name: str) -> str:
        return self._resources[Reference(kind, name)].version

    # ---- Commands ----

    def _client(self, variant: str) -> None:
        self._is_sotw = variant == "whole"
        kind = SotwSession if self._is_sotw else DeltaSession
        self._session = kind(self._lookup, lambda: self._own, lambda _gone: None)

    def _steady(self) -> None:
        for command in _STEADY.strip().splitlines():
            for _ in self.execute(command.strip()):
                pass

    def _mean(self, *names: str) -> None:
        self._own = [Reference(ResourceType.LISTENER, name) for name in names]
        self._session.refresh_listeners()

    def _put(self, kind: str, name: str, *refers_to: str) -> None:
        self._want(kind, name, *refers_to)
        self._make(kind, name)

    def _want(self, kind: str, name: str, *refers_to: str) -> None:
        of = Reference(KINDS[kind], name)
        version = int(self._resources.get(of, NOTHING).version or 0) + 1
        pairs = (each.split(":") for each in refers_to)
        self._pending[of] = ModelResource(
            str(version), tuple(Reference(KINDS[to], n) for to, n in pairs)
        )

    def _make(self, kind: str, name: str) -> None:
        of = Reference(KINDS[kind], name)
        self._resources[of] = self._pending.pop(of)
        self._session.on_resource(of)

    def _drop(self, kind: str, name: str) -> None:
        of = Reference(KINDS[kind], name)
        self._resources[of] = NOTHING
        self._session.on_resource(of)

    def _ask(self, kind: str, *names: str) -> None:
        if self._is_sotw:
            self._names[KINDS[kind]] = list(names)
            self._send_ack(kind)
            return
        known = dict(each.split("@") for each in names if "@" in each)
        is_wild = KINDS[kind] in WILDCARD_TYPES
        requested = [each for each in names if each[0] != "-" and not (is_wild and "@" in each)]
        more = [each.partition("@")[0] for each in requested]
        less = [each[1:] for each in names if each[0] == "-"]
        self._send(DeltaRequest(KINDS[kind], more, less, known))

    def _ack(self, kind: str) -> None:
        self._send_ack(kind)

    def _nack(self, kind: str, *error: str) -> None:
        self._send_ack(kind, " ".join(error))

    def _send_ack(self, kind: str, error: str | None = None) -> None:
        of = KINDS[kind]
        nonce = self._session.states[of].nonce
        if self._is_sotw:
            self._send(SotwRequest(of, self._names[of], nonce, error))
        else:
            self._send(DeltaRequest(of, nonce=nonce, error=error))

    def _late(self, kind: str, *names: str) -> None:
        """Sends a request with a stale nonce."""
        self._send(SotwRequest(KINDS[kind], names, "0"))

    def _blank(self, kind: str, *names: str) -> None:
        self._names[KINDS[kind]] = list(names)
        self._send(SotwRequest(KINDS[kind], names))

    def _send(self, request: Any) -> None:
        self._session.handle_request(request)  # type: ignore[attr-defined]
