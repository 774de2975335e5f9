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

from kvstore.doors.xds.delta import DeltaDialogue, DeltaRequest
from kvstore.doors.xds.dialogue import WILD_KINDS, Dialogue
from kvstore.doors.xds.whole import WholeDialogue, WholeRequest
from kvstore.mesh.envoy.resources import Reference, ResourceType
from tests.support.discovery_model import NOTHING, Made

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
        self._made: dict[Reference, Made] = {}
        self._wanted: dict[Reference, Made] = {}
        self._own: list[Reference] = []
        self._names: dict[ResourceType, list[str]] = {kind: [] for kind in ResourceType}
        self._whole = False
        self._dialogue: Dialogue = DeltaDialogue(self._look, lambda: self._own, lambda _gone: None)

    def _look(self, of: Reference) -> Made | None:
        return None if of in self._wanted else self._made.get(of, NOTHING)

    def execute(self, command: str) -> Iterator[str]:
        """Runs one command and yields the responses that the client receives."""
        word, *rest = command.split()
        getattr(self, f"_{word}")(*rest)
        while (push := self._dialogue.next()) is not None:
            found = [f"{name}@{self._version(push.kind, name)}" for name in sorted(push.names)]
            gone = ["gone:", *sorted(push.removed)] if push.removed else []
            yield " ".join(("> " + WORDS[push.kind], f"#{push.nonce}", *found, *gone))

    def _version(self, kind: ResourceType, name: str) -> str:
        return self._made[Reference(kind, name)].version

    # ---- Commands ----

    def _client(self, way: str) -> None:
        self._whole = way == "whole"
        kind = WholeDialogue if self._whole else DeltaDialogue
        self._dialogue = kind(self._look, lambda: self._own, lambda _gone: None)

    def _steady(self) -> None:
        for command in _STEADY.strip().splitlines():
            for _ in self.execute(command.strip()):
                pass

    def _mean(self, *names: str) -> None:
        self._own = [Reference(ResourceType.LISTENER, name) for name in names]
        self._dialogue.show_own()

    def _put(self, kind: str, name: str, *refers_to: str) -> None:
        self._want(kind, name, *refers_to)
        self._make(kind, name)

    def _want(self, kind: str, name: str, *refers_to: str) -> None:
        of = Reference(KINDS[kind], name)
        version = int(self._made.get(of, NOTHING).version or 0) + 1
        pairs = (each.split(":") for each in refers_to)
        self._wanted[of] = Made(str(version), tuple(Reference(KINDS[to], n) for to, n in pairs))

    def _make(self, kind: str, name: str) -> None:
        of = Reference(KINDS[kind], name)
        self._made[of] = self._wanted.pop(of)
        self._dialogue.show(of)

    def _drop(self, kind: str, name: str) -> None:
        of = Reference(KINDS[kind], name)
        self._made[of] = NOTHING
        self._dialogue.show(of)

    def _ask(self, kind: str, *names: str) -> None:
        if self._whole:
            self._names[KINDS[kind]] = list(names)
            self._say(kind)
            return
        known = dict(each.split("@") for each in names if "@" in each)
        is_wild = KINDS[kind] in WILD_KINDS
        asked = [each for each in names if each[0] != "-" and not (is_wild and "@" in each)]
        more = [each.partition("@")[0] for each in asked]
        less = [each[1:] for each in names if each[0] == "-"]
        self._tell(DeltaRequest(KINDS[kind], more, less, known))

    def _ack(self, kind: str) -> None:
        self._say(kind)

    def _nack(self, kind: str, *error: str) -> None:
        self._say(kind, " ".join(error))

    def _say(self, kind: str, error: str | None = None) -> None:
        of = KINDS[kind]
        nonce = self._dialogue.lanes[of].nonce
        if self._whole:
            self._tell(WholeRequest(of, self._names[of], nonce, error))
        else:
            self._tell(DeltaRequest(of, nonce=nonce, error=error))

    def _late(self, kind: str, *names: str) -> None:
        """Sends a request with a stale nonce."""
        self._tell(WholeRequest(KINDS[kind], names, "0"))

    def _blank(self, kind: str, *names: str) -> None:
        self._names[KINDS[kind]] = list(names)
        self._tell(WholeRequest(KINDS[kind], names))

    def _tell(self, request: Any) -> None:
        self._dialogue.ask(request)  # type: ignore[attr-defined]
