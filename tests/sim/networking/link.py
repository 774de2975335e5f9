"""A simulated peer connection that reconnects indefinitely.

Unsent messages are lost when the connection closes. Messages in flight are delayed and, depending
on the seed, lost, duplicated, replayed or reordered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgpack

from kvstore.errors import EtcdError
from kvstore.store.peers import link as peer_link
from kvstore.store.peers.limits import PING_TIMEOUT_S, RECONNECT_MAX_S
from raft.messages import Message, from_wire, to_wire
from tests.sim.networking.throttle import WINDOW_NS, Throttle
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.networking.network import SimTransport

__all__ = ("Link", "settle")

_PING_TIMEOUT_NS: Final = int(PING_TIMEOUT_S * SECOND)
_RECONNECT_MIN_NS: Final = 50 * MS
_RECONNECT_MAX_NS: Final = int(RECONNECT_MAX_S * SECOND)
_REPLAYED_FROM: Final = 16
"""The number of recent messages on a connection that may be replayed."""


def settle(future: asyncio.Future[Any], value: Any, error: BaseException | None) -> None:
    """Sets a future's result or exception unless it is already done."""
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(value)


def _brief(message: Message) -> str:
    """Formats a message for the trace."""
    fields = [
        str(len(field)) if isinstance(field, list | tuple | bytes) else str(field)
        for field in message[2:]
    ]
    return f"{type(message).__name__}({','.join(fields)})"


class Link:
    """One member's connection to one peer."""

    def __init__(self, transport: SimTransport, peer_id: int, urls: Sequence[str]) -> None:
        self.transport = transport
        self.peer_id = peer_id
        self.urls = tuple(urls)
        self.connected_at: float | None = None
        self.serial = 0
        """The connection generation. Events from earlier generations are ignored."""
        self._network = transport.network
        self._process = transport.process
        self._peer: SimTransport | None = None
        self._closed = False
        self._attempts = 0
        self._dial_serial = 0
        self._in_flight = 0
        self._last_arrival_ns = 0
        self._recent: list[bytes] = []
        self._large = peer_link.Outbox()
        """Large messages that wait for bandwidth on a throttled link."""
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._calls_made = 0
        self._silent_since_ns = 0
        self._dial_in(self._network.delay_ns())

    @property
    def connected(self) -> bool:
        return self._peer is not None

    def connected_to(self, peer: SimTransport | None) -> bool:
        """Returns whether the link is connected to this incarnation of the peer."""
        return peer is not None and self._peer is peer

    @property
    def target_name(self) -> str:
        """The name of the target host, or an empty string if no host has the address."""
        process = self._network.at_url.get(self.urls[0])
        return process.name if process is not None else ""

    # ---- connecting ------------------------------------------------------------------------

    def _dial_in(self, delay_ns: int) -> None:
        self._dial_serial += 1
        self._process.later(delay_ns, self._dial, self._dial_serial)

    def nudge(self) -> None:
        """Redials immediately, because the peer is known to be up."""
        if not self.connected and not self._closed:
            self._dial_in(self._network.delay_ns())

    def _dial(self, dial_serial: int) -> None:
        if self._closed or self.connected or dial_serial != self._dial_serial:
            return
        network, own, target = self._network, self._process.name, self.target_name
        self._attempts += 1
        peer = network.listening.get(target)
        open_both_ways = not (network.is_cut(own, target) or network.is_cut(target, own))
        port = network.waiting.get(target)
        if port is not None and open_both_ways and not self._process.unreachable:
            port.dialed_by(self.transport.local, self.peer_id)
        if (
            peer is None
            or peer.process.paused
            or not open_both_ways
            or self._process.unreachable
            or peer.process.unreachable
            or peer.refuses(self.transport, self.peer_id)
        ):
            backoff_ns = min(_RECONNECT_MIN_NS << min(self._attempts, 8), _RECONNECT_MAX_NS)
            self._dial_in(network.rng.between(backoff_ns // 2, backoff_ns))
            return
        self._process.later(network.delay_ns(), self._on_connected, dial_serial, peer)
        peer.process.later(network.delay_ns(), peer.connected_by, self.transport)

    def _on_connected(self, dial_serial: int, peer: SimTransport) -> None:
        if self._closed or self.connected or dial_serial != self._dial_serial:
            return
        if self._network.listening.get(peer.process.name) is not peer:
            self._dial_in(_RECONNECT_MIN_NS)
            return
        self._peer = peer
        self.serial += 1
        self._attempts = 0
        self._in_flight = 0
        self._last_arrival_ns = 0
        self._silent_since_ns = 0
        self.connected_at = self._process.clock.now()
        self._process.later(SECOND, self._ping, self.serial)

    def _ping(self, serial: int) -> None:
        """Disconnects from a peer that has been unresponsive for too long."""
        if serial != self.serial or self._peer is None:
            return
        network, own, target = self._network, self._process.name, self.target_name
        gone = network.listening.get(target) is not self._peer
        silent = gone or self._peer.process.paused
        narrow = network.throttle_of(own, target)
        silent = silent or (narrow is not None and narrow.small_wait_ns >= _PING_TIMEOUT_NS)
        if silent or network.is_cut(own, target) or network.is_cut(target, own):
            now_ns = network.world.now_ns
            self._silent_since_ns = self._silent_since_ns or now_ns
            if now_ns - self._silent_since_ns >= _PING_TIMEOUT_NS:
                self.disconnect("silent")
                return
        else:
            self._silent_since_ns = 0
        self._process.later(SECOND, self._ping, serial)

    def end(self, serial: int, reason: str) -> None:
        """Handles the peer closing this connection."""
        if serial == self.serial and self.connected:
            self.disconnect(reason)

    def disconnect(self, reason: str) -> None:
        """Drops the connection and schedules a redial."""
        peer = self._peer
        if peer is None:
            return
        self._reset(ConnectionError(reason))
        if peer.process.alive:
            peer.process.later(
                self._network.delay_ns(), peer.disconnected_by, self.transport.member_id
            )
        self._process.loop.call_soon(self.transport.local.on_unreachable, self.peer_id)
        self._dial_in(self._network.rng.between(_RECONNECT_MIN_NS // 2, _RECONNECT_MIN_NS))

    def close(self) -> None:
        """Closes the link permanently."""
        peer, self._closed = self._peer, True
        self._reset(ConnectionError("closed"))
        if peer is not None and peer.process.alive:
            peer.process.later(
                self._network.delay_ns(), peer.disconnected_by, self.transport.member_id
            )

    def _reset(self, error: OSError) -> None:
        self._peer = None
        self.serial += 1
        self.connected_at = None
        self._recent.clear()
        self._large.clear()
        narrow = self._network.throttle_of(self._process.name, self.target_name)
        if narrow is not None:
            narrow.clear()
        calls, self._calls = self._calls, {}
        for call in calls.values():
            self._process.loop.call_soon(settle, call, b"", error)

    # ---- messages --------------------------------------------------------------------------

    def send(self, messages: Sequence[Message]) -> None:
        """Sends the messages of one loop iteration as a single batch."""
        network, params = self._network, self._network.params
        world = network.world
        narrow = network.throttle_of(self._process.name, self.target_name)
        if narrow is not None:
            self._send_throttled(messages, narrow)
            return
        payload: bytes = msgpack.packb([to_wire(message) for message in messages])
        if network.calm:
            self._transmit(payload)
            return
        rng = network.rng
        if self._in_flight >= params.capacity:
            world.fire("link over capacity")
            self._process.loop.call_soon(self.transport.local.on_unreachable, self.peer_id)
            return
        if params.reset_rate and rng.below(10_000) < params.reset_rate:
            world.fire("connection reset")
            self.disconnect("reset")
            return
        if params.loss_rate and rng.below(10_000) < params.loss_rate:
            world.fire("message lost")
            return
        self._transmit(payload)
        if params.double_rate and rng.below(10_000) < params.double_rate:
            world.fire("message doubled")
            self._transmit(payload)
        if params.replay_rate:
            if self._recent and rng.below(10_000) < params.replay_rate:
                world.fire("message replayed")
                self._transmit(rng.pick(self._recent))
            self._recent.append(payload)
            del self._recent[:-_REPLAYED_FROM]

    def _send_throttled(self, messages: Sequence[Message], narrow: Throttle) -> None:
        """Sends over a throttled link. As in the product, small messages overtake large ones, which
        are subject to flow control."""
        large = [message for message in messages if type(message) in peer_link.LARGE]
        if len(large) < len(messages):
            small = [message for message in messages if type(message) not in peer_link.LARGE]
            self._transmit_throttled(
                msgpack.packb([to_wire(message) for message in small]), narrow, small=True
            )
        if self._large.add(large, self._process.clock.now()):
            self._process.loop.call_soon(self.transport.local.on_unreachable, self.peer_id)
        self._drain_outbox(self.serial, narrow)

    def _drain_outbox(self, serial: int, narrow: Throttle) -> None:
        """Sends queued large messages while the link's backlog is short."""
        if serial != self.serial:
            return
        while not self._large.is_empty:
            if narrow.queue_ns >= WINDOW_NS:
                self._process.later(WINDOW_NS // 2, self._drain_outbox, serial, narrow)
                return
            messages = self._large.take(self._process.clock.now(), narrow.window_bytes)
            if messages:
                payload = msgpack.packb([to_wire(message) for message in messages])
                self._transmit_throttled(payload, narrow, small=False)

    def _transmit_throttled(self, payload: bytes, narrow: Throttle, *, small: bool) -> None:
        if self._network.is_cut(self._process.name, self.target_name):
            return
        self._in_flight += 1
        left_ns = narrow.passed_ns(len(payload), small=small)
        arrival_ns = left_ns + self._network.params.delay_ns[0]
        self._network.world.at(arrival_ns, self._deliver, self.serial, payload)

    def _transmit(self, payload: bytes) -> None:
        network = self._network
        pair = (self._process.name, self.target_name)
        if pair in network._cut:
            network.world.fire("message cut off")
            return
        self._in_flight += 1
        held = network._clogged.get(pair)
        if held is not None:
            network.world.fire("message held up")
            held.append((self._forward, (self.serial, payload)))
        else:
            self._forward(self.serial, payload)

    def _forward(self, serial: int, payload: bytes) -> None:
        network = self._network
        arrival_ns = network.world.now_ns + network.delay_ns()
        if network.params.ordered or network.calm:
            arrival_ns = self._last_arrival_ns = max(arrival_ns, self._last_arrival_ns + 1)
        network.world.at(arrival_ns, self._deliver, serial, payload)

    def _deliver(self, serial: int, payload: bytes) -> None:
        peer = self._peer
        if serial != self.serial or peer is None:
            return
        self._in_flight -= 1
        world, own, target = self._network.world, self._process.name, peer.process.name
        if not peer.process.alive or self._network.listening.get(target) is not peer:
            # The peer has restarted and does not know this connection.
            self._network.deliver(target, own, self._process.later, 0, self.end, serial, "reset")
            return
        if (own, target) in self._network._cut:
            world.fire("message cut off")
            return
        messages = [from_wire(item) for item in msgpack.unpackb(payload)]
        world.log(f"{own}>{target} {' '.join(map(_brief, messages))}")
        peer.process.loop.call_soon(peer.receive, messages)

    # ---- peer RPCs

    async def call(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Calls the peer. Raises its EtcdError, or OSError or TimeoutError if there is no
        response."""
        self._calls_made += 1
        number = self._calls_made
        response: asyncio.Future[bytes] = self._process.loop.create_future()
        self._calls[number] = response
        source, target = self._process.name, self.target_name
        try:
            async with asyncio.timeout(timeout_s):
                self._network.deliver(
                    source, target, self._deliver_request, self.serial, number, method, payload
                )
                return await response
        finally:
            self._calls.pop(number, None)

    def _deliver_request(self, serial: int, number: int, method: str, payload: bytes) -> None:
        peer = self._peer
        if serial != self.serial or peer is None or not peer.process.alive:
            return
        if self._network.listening.get(peer.process.name) is not peer:
            return
        loop = peer.process.loop
        loop.call_soon(
            lambda: loop.create_task(peer.handle_rpc(self, serial, number, method, payload))
        )

    def deliver_response(
        self, serial: int, number: int, value: bytes, error: EtcdError | None
    ) -> None:
        """Delivers a response, or drops it if the caller is no longer waiting."""
        waiting = self._calls.get(number)
        if serial == self.serial and waiting is not None and self._process.alive:
            self._process.loop.call_soon(settle, waiting, value, error)
