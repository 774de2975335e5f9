"""Registry heartbeats over gRPC, as a unary call or as an ordered stream."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from kvstore.errors import USER_EMPTY, EtcdError
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.call import StreamWriter
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.ordered_session import OrderedSession, ResponseSlot
from kvstore.frontends.grpc.services.registry_messages import instance_name
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.model.names import InstanceName
from kvstore.pb import registry_pb2 as pb
from kvstore.registry.limits import HEARTBEAT_CHUNK
from kvstore.registry.service import RegistryService
from kvstore.store.member.users import Principal

HeartbeatCallback = Callable[[bytes, EtcdError | None], None]
"""Receives the encoded response or an error."""


def slice_of(request: Any, start: int) -> tuple[list[int], list[InstanceName]]:
    """Returns a slice of a request's heartbeats, in which the names follow the leases."""
    leases = request.leases[start : start + HEARTBEAT_CHUNK]
    first = max(start - len(request.leases), 0)
    named = request.instances[first : first + HEARTBEAT_CHUNK - len(leases)]
    return leases, [instance_name(each) for each in named]


def handle_heartbeat(
    registry: RegistryService,
    request: Any,
    header: Callable[[], Any],
    callback: HeartbeatCallback,
    permitted: bool = False,
    earlier: list[int] | None = None,
) -> None:
    """Renews the leases in a request and calls `callback` once.

    `permitted` indicates that the caller has already been authorized. `earlier` has the TTLs of the
    slices that are done.
    """
    found = earlier or []

    def done(ttls: list[int] | None, error: EtcdError | None) -> None:
        if ttls is None:
            callback(b"", error)
            return
        found.extend(ttls)
        if len(found) < len(request.leases) + len(request.instances):
            arguments = registry, request, header, callback, permitted, found
            asyncio.get_running_loop().call_soon(handle_heartbeat, *arguments)
        else:
            callback(serialize(pb.HeartbeatResponse(header=header(), ttl_s=found)), None)

    leases, names = slice_of(request, len(found))
    registry.heartbeat(leases, names, done, permitted)


class HeartbeatSession(OrderedSession):
    """A HeartbeatStream stream."""

    def __init__(
        self,
        registry: RegistryService,
        header: Callable[[], Any],
        writer: StreamWriter,
        interceptors: Interceptors,
        permit: Callable[[Any, Principal | None], Coroutine[Any, Any, None]],
    ) -> None:
        """`permit` raises unless the caller is authorized for a request."""
        super().__init__(interceptors.authenticator, writer)
        self._permit = permit
        self._registry = registry
        self._header = header

    def received(self, payload: bytes) -> None:
        request = validation.parse_streamed(pb.HeartbeatRequest, payload)
        slot = ResponseSlot()
        self._queue.append(slot)
        if self._authenticator.auth.enabled:
            start = partial(self._start, request, slot)
            self.authorize(partial(self._count_and_permit, request), start)
            return
        self._count(None)
        if self._has_token:
            self._authorize_and_start(request, slot)
        else:
            self._start(request, slot, False)

    def _count(self, principal: Principal | None) -> None:
        member = self._registry.member
        UserLimits(member.accounts, member.work, principal).count(self._writer.peer)

    async def _count_and_permit(self, request: Any, principal: Principal | None) -> None:
        self._count(principal)
        await self._permit(request, principal)

    def _authorize_and_start(self, request: Any, slot: ResponseSlot) -> None:
        self.authorize(partial(self._permit, request), partial(self._start, request, slot))

    def _start(self, request: Any, slot: ResponseSlot, permitted: bool) -> None:
        def callback(response: bytes, error: EtcdError | None) -> None:
            if error is None:
                slot.response = response
                self.complete(slot)
            elif error == USER_EMPTY and not permitted and self.is_open:
                self.retry_checked(partial(self._authorize_and_start, request, slot))
            else:
                self.fail(error)

        handle_heartbeat(self._registry, request, self._header, callback, permitted)
