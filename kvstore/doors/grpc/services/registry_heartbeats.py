"""Registry heartbeats over gRPC, as a unary call or as an ordered stream."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from kvstore.doors.grpc import validation
from kvstore.doors.grpc.call import Outlet
from kvstore.doors.grpc.encoding import encoded
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.ordered_session import Answer, OrderedSession
from kvstore.doors.grpc.services.registry_messages import instance_name
from kvstore.errors import EtcdError
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.service import RegistryService
from kvstore.store.node.users import Asker

__all__ = ("HeartbeatSession", "answer_heartbeat")

Answered = Callable[[bytes, EtcdError | None], None]
"""Receives the encoded response or an error."""


def answer_heartbeat(
    registry: RegistryService,
    request: Any,
    header: Callable[[], Any],
    answered: Answered,
    permitted: bool = False,
) -> None:
    """Renews the leases in a request and calls `answered` once.

    `permitted` indicates that the caller has already been authorized.
    """

    def done(ttls: list[int] | None, error: EtcdError | None) -> None:
        if ttls is None:
            answered(b"", error)
        else:
            answered(encoded(pb.HeartbeatResponse(header=header(), ttl_s=ttls)), None)

    names = [instance_name(each) for each in request.instances]
    registry.beat(request.leases, names, done, permitted)


class HeartbeatSession(OrderedSession):
    """A HeartbeatStream stream."""

    def __init__(
        self,
        registry: RegistryService,
        header: Callable[[], Any],
        outlet: Outlet,
        guard: Guard,
        permit: Callable[[Any, Asker | None], Coroutine[Any, Any, None]],
    ) -> None:
        """`permit` raises unless the caller is authorized for a request."""
        super().__init__(guard.identities, outlet)
        self._permit = permit
        self._registry = registry
        self._header = header

    def received(self, payload: bytes) -> None:
        request = validation.parse_streamed(pb.HeartbeatRequest, payload)
        beat = Answer()
        self._line.append(beat)

        def answered(response: bytes, error: EtcdError | None) -> None:
            if error is not None:
                self.fail(error)
                return
            beat.response = response
            self.answered(beat)

        def begin(permitted: bool) -> None:
            answer_heartbeat(self._registry, request, self._header, answered, permitted)

        if self._named or self._identities.auth.enabled:
            self.enter(lambda asker: self._permit(request, asker), begin)
        else:
            begin(False)
