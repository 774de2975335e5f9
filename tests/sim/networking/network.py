"""The virtual peer network, which serializes messages and may delay, drop or duplicate them.

As in the real transport, each member has one link to every other member (`link`), and a reset loses
everything in flight on it. Each direction can be partitioned or temporarily clogged.

Snapshot files use the product's transfer code over a virtual stream (`streams`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import Code, EtcdError
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.transport import (
    LEADER_QUERY,
    MEMBERS_QUERY,
    Cluster,
    LocalMember,
    SnapshotContent,
)
from kvstore.store.peers.limits import FORMER_PEERS_WAIT_S, QUERY_TIMEOUT_S
from kvstore.store.peers.wire import FrameReader, cluster_frame, read_cluster, unpack
from kvstore.store.statemachine import MemberRecord
from raft.messages import InstallSnapshot, Message
from tests.sim.networking.link import Link, settle
from tests.sim.networking.streams import Transfers
from tests.sim.networking.throttle import Throttle
from tests.sim.prng import Prng
from tests.sim.world import MS, World

if TYPE_CHECKING:
    from tests.sim.process import Process

__all__ = ("NetworkParams", "SimNetwork", "SimTransport")

_REFUSED_DIAL: Final = "connection refused"


@dataclass(frozen=True, slots=True)
class NetworkParams:
    """A seed's network behavior. Rates are per 10,000 messages."""

    delay_ns: tuple[int, int] = (100_000, 2 * MS)
    slow_rate: int = 0
    slow_ns: int = 50 * MS
    """The maximum delay of a slow message."""
    loss_rate: int = 0
    double_rate: int = 0
    replay_rate: int = 0
    reset_rate: int = 0
    damage_rate: int = 0
    """The rate of snapshot chunks that arrive with a flipped bit."""
    ordered: bool = True
    """Whether messages of one connection keep their order, as over TCP."""
    capacity: int = 4096
    """The maximum number of messages in flight on one link. Further ones are dropped."""


class SimNetwork:
    """All links between all members."""

    def __init__(self, world: World, params: NetworkParams) -> None:
        self.world = world
        self.params = params
        self.rng: Prng = world.prng.fork("network")
        self.at_url: dict[str, Process] = {}
        self.listening: dict[str, SimTransport] = {}
        """Listening transports by process name."""
        self.waiting: dict[str, _WaitingPort] = {}
        """The peer ports of processes that have not finished starting, by name."""
        self.calm = False
        """True once faults have stopped. Messages are then never lost, duplicated or slowed."""
        self._cut: dict[tuple[str, str], int] = {}
        """The number of active faults that partition each direction."""
        self._clogged: dict[tuple[str, str], list[tuple[Callable[..., None], tuple[Any, ...]]]] = {}
        """The deferred deliveries in each clogged direction."""
        self._throttles: dict[tuple[str, str], Throttle] = {}
        self.transfers = Transfers(self)

    def of(self, process: Process) -> _ProcessNetwork:
        """Returns one process's view of the network."""
        return _ProcessNetwork(self, process)

    # ---- faults ----------------------------------------------------------------------------

    def cut(self, source: str, target: str) -> None:
        """Blocks all traffic in one direction."""
        pair = (source, target)
        self._cut[pair] = self._cut.get(pair, 0) + 1

    def uncut(self, source: str, target: str) -> None:
        """Undoes one call to `cut`."""
        pair = (source, target)
        left = self._cut.get(pair, 0) - 1
        if left > 0:
            self._cut[pair] = left
        else:
            self._cut.pop(pair, None)

    def is_cut(self, source: str, target: str) -> bool:
        """Returns whether the direction is blocked."""
        return (source, target) in self._cut

    def clog(self, source: str, target: str) -> None:
        """Holds back traffic in one direction."""
        self._clogged.setdefault((source, target), [])

    def unclog(self, source: str, target: str) -> None:
        """Delivers the traffic that was held back."""
        for forward, args in self._clogged.pop((source, target), []):
            forward(*args)

    def reset(self, source: str, target: str) -> None:
        """Resets the connection from `source` to `target`, dropping messages in flight."""
        transport = self.listening.get(source)
        link = transport.link_to(target) if transport is not None else None
        if link is not None and link.connected:
            self.world.fire("connection reset")
            link.disconnect("reset")

    def throttle(self, source: str, target: str, bytes_per_s: int) -> None:
        """Limits the bandwidth in one direction. 0 removes the limit."""
        if bytes_per_s:
            self._throttles[source, target] = Throttle(self.world, bytes_per_s)
        else:
            self._throttles.pop((source, target), None)

    def heal(self, names: Sequence[str]) -> None:
        """Removes all partitions and clogs between these members."""
        for source in names:
            for target in names:
                self._cut.pop((source, target), None)
                self.unclog(source, target)

    def died(self, process: Process, *, notice: bool) -> None:
        """Handles a process exit. With `notice`, its kernel closes its connections."""
        self.waiting.pop(process.name, None)
        transport = self.listening.pop(process.name, None)
        if transport is not None:
            transport.drop()
        self.transfers.died(process)
        for other in self.listening.values():
            link = other.link_to(process.name)
            if link is None or not (link.connected and notice):
                continue
            if not self.is_cut(process.name, other.process.name):
                other.process.later(self.delay_ns(), link.end, link.serial, "closed")

    # ---- delivery

    def throttle_of(self, source: str, target: str) -> Throttle | None:
        """Returns the throttle for this direction, if any."""
        return self._throttles.get((source, target))

    def delay_ns(self) -> int:
        """Returns a random delay for one message between members."""
        params = self.params
        rng = self.rng
        if not self.calm and params.slow_rate and rng.below(10_000) < params.slow_rate:
            self.world.fire("message slow")
            return rng.between(params.delay_ns[0], params.slow_ns)
        return rng.between(*params.delay_ns)

    def deliver(self, source: str, target: str, event: Callable[..., None], *args: Any) -> bool:
        """Calls `event` at the target after a delay. Returns False if the direction is blocked."""
        if (source, target) in self._cut:
            return False
        held = self._clogged.get((source, target))
        if held is not None:
            self.world.fire("message held up")
            held.append((self.world.after, (self.params.delay_ns[0], event, *args)))
        else:
            self.world.after(self.delay_ns(), event, *args)
        return True


class _ProcessNetwork:
    """`kvstore.store.member.transport.PeerNetwork` for one process."""

    def __init__(self, network: SimNetwork, process: Process) -> None:
        self._network = network
        self._process = process

    def connect(self, local: LocalMember) -> SimTransport:
        return SimTransport(self._network, self._process, local)

    async def wait(self, config: MemberConfig, respond: Callable[[int], Cluster]) -> _WaitingPort:
        """Opens the peer port of a process that has not finished starting."""
        return _WaitingPort(self._network, self._process, respond)

    async def fetch_cluster(self, url: str, requester_id: int = MEMBERS_QUERY) -> Cluster:
        """Requests the cluster's membership from a peer URL. Raises OSError or TimeoutError."""
        network, process = self._network, self._process
        response: asyncio.Future[bytes] = process.loop.create_future()
        target = network.at_url.get(url)
        name = target.name if target is not None else ""

        def on_request() -> None:
            listener = network.listening.get(name) or network.waiting.get(name)
            if listener is None or listener.process.paused:
                if listener is None:
                    network.deliver(name, process.name, process.later, 0, refused)
                return
            loop = listener.process.loop
            loop.call_soon(lambda: loop.create_task(respond(listener)))

        async def respond(listener: SimTransport | _WaitingPort) -> None:
            cluster = await listener.cluster(requester_id)
            if cluster is None:
                network.deliver(name, process.name, process.later, 0, refused)
            else:
                encoded = cluster_frame(cluster)
                network.deliver(name, process.name, process.later, 0, on_response, encoded)

        def on_response(encoded: bytes) -> None:
            process.loop.call_soon(settle, response, encoded, None)

        def refused() -> None:
            process.loop.call_soon(settle, response, b"", ConnectionRefusedError(_REFUSED_DIAL))

        network.deliver(process.name, name, on_request)
        async with asyncio.timeout(QUERY_TIMEOUT_S):
            encoded = await response
        (frame,) = FrameReader(len(encoded)).feed(encoded)
        return read_cluster(unpack(frame)[1])


class _WaitingPort:
    """`kvstore.store.member.transport.WaitingPort` of one process."""

    def __init__(
        self, network: SimNetwork, process: Process, answer: Callable[[int], Cluster]
    ) -> None:
        self.process = process
        self._network = network
        self._answer = answer
        self._dialers: dict[tuple[int, int], MemberRecord] = {}
        """The peers that have dialed, by the cluster and member IDs that they expected."""
        network.waiting[process.name] = self

    def dialed_by(self, sender: LocalMember, target_id: int) -> None:
        """Records a peer's rejected connection attempt."""
        peer = MemberRecord(sender.member_id, peer_urls=sender.config.advertise_peer_urls)
        self._dialers[sender.cluster_id, target_id] = peer

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> MemberRecord | None:
        """Waits, and returns a peer that dialed this member of this cluster, if any."""
        await asyncio.sleep(FORMER_PEERS_WAIT_S)
        return self._dialers.get((cluster_id, member_id))

    async def cluster(self, requester_id: int) -> Cluster | None:
        """Returns the response to a cluster query, or None for discovery and leader queries."""
        return None if requester_id in (MEMBERS_QUERY, LEADER_QUERY) else self._answer(requester_id)

    async def stop(self) -> None:
        """Closes the port."""
        if self._network.waiting.get(self.process.name) is self:
            del self._network.waiting[self.process.name]


class SimTransport:
    """`kvstore.store.member.transport.PeerTransport` of one incarnation of a process."""

    def __init__(self, network: SimNetwork, process: Process, local: LocalMember) -> None:
        self.network = network
        self.process = process
        self.local = local
        self.member_id = local.member_id
        self.links: dict[int, Link] = {}
        self.unknown_peers: dict[int, Link] = {}
        self._left: dict[int, None] = {}

    # ---- PeerTransport interface

    async def start(self) -> None:
        """Starts listening and attaches the observers to the process."""
        self.network.listening[self.process.name] = self
        self.network.transfers.listen(self)
        self.process.wire_up()

    async def stop(self) -> None:
        """Closes all connections and notifies the peers."""
        await self.network.transfers.close(self)
        if self.network.listening.get(self.process.name) is self:
            self.network.died(self.process, notice=True)

    async def cluster(self, requester_id: int) -> Cluster | None:
        """Returns the response to a cluster query."""
        place = (
            None if requester_id == MEMBERS_QUERY else await self.local.join_status(requester_id)
        )
        return replace(self.local.cluster(), join_status=place)

    def drop(self) -> None:
        """Closes all links immediately."""
        for link in (*self.links.values(), *self.unknown_peers.values()):
            link.close()
        self.links.clear()
        self.unknown_peers.clear()

    def update(self, members: Sequence[MemberRecord]) -> None:
        """Sets the current peers and closes links to former ones."""
        present = {member.id: member for member in members if member.peer_urls}
        present.pop(self.member_id, None)
        for member_id in [each for each in self.links if each not in present]:
            self._left[member_id] = None
            removed_link = self.links.pop(member_id)
            removed_link.close()
            self._end_inbound(removed_link.target_name)
        for member_id, member in present.items():
            self._left.pop(member_id, None)
            link = self.links.get(member_id) or self.unknown_peers.pop(member_id, None)
            if link is None:
                link = Link(self, member_id, member.peer_urls)
            link.urls = tuple(member.peer_urls)
            self.links[member_id] = link

    def _end_inbound(self, sender: str) -> None:
        """Closes the inbound connection of a removed member."""
        transport = self.network.listening.get(sender)
        link = transport.link_to(self.process.name) if transport is not None else None
        if link is not None and link.connected_to(self):
            link.disconnect("no member any more")

    def send(self, peer_id: int, messages: Sequence[Message]) -> None:
        """Sends the messages of one loop iteration as a batch, or drops them if disconnected."""
        if not self.process.alive:
            return
        world = self.network.world
        for message in messages:
            world.notify("sent", self.process, message)
        link = self.reach(peer_id)
        if link is None or not link.connected:
            self.process.loop.call_soon(self.local.on_unreachable, peer_id)
            return
        link.send(messages)

    def receive(self, messages: Sequence[Message]) -> None:
        """Delivers messages to the member, which may reply synchronously."""
        for message in messages:
            self.network.world.notify("received", self.process, message)
        self.local.on_messages(messages)

    async def send_snapshot(
        self, peer_id: int, message: InstallSnapshot, content: SnapshotContent
    ) -> bool:
        """Sends a snapshot message and its file. Returns True if the peer received all of it."""
        link = self.reach(peer_id)
        if link is None:
            raise ConnectionError(f"member {peer_id:x} is not known")
        return await self.network.transfers.send(self, link, message, content)

    async def call(self, peer_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Calls a peer. Raises OSError or TimeoutError if there is no response."""
        link = self.reach(peer_id)
        if link is None or not link.connected:
            raise ConnectionError(f"not connected to member {peer_id:x}")
        return await link.call(method, payload, timeout_s)

    def active_since(self, peer_id: int) -> float | None:
        """Returns the loop time at which the peer connected, or None if it is disconnected."""
        link = self.links.get(peer_id)
        return link.connected_at if link is not None else None

    # ---- links -----------------------------------------------------------------------------

    def reach(self, peer_id: int) -> Link | None:
        """Returns the link to a member or to an unknown peer of this cluster."""
        return self.links.get(peer_id) or self.unknown_peers.get(peer_id)

    def link_to(self, name: str) -> Link | None:
        """Returns the link to the named host, if any."""
        for link in (*self.links.values(), *self.unknown_peers.values()):
            if link.target_name == name:
                return link
        return None

    def refuses(self, sender: SimTransport, target_id: int) -> bool:
        """Returns whether a connection is rejected, using the same rules as the real transport."""
        if sender.local.cluster_id != self.local.cluster_id or target_id != self.member_id:
            return True
        sender_id = sender.member_id
        if sender_id == self.member_id or sender_id in self._left or self.local.removed(sender_id):
            return True
        if self.reach(sender_id) is not None:
            return False
        # This may start a task, so it must run on the member's loop, as in the real transport.
        senders_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self.process.loop)
        try:
            return not self.local.admits(sender_id, sender.local.config.advertise_peer_urls)
        finally:
            asyncio._set_running_loop(senders_loop)

    def connected_by(self, sender: SimTransport) -> None:
        """Dials back to a peer that has completed its handshake."""
        link = self.reach(sender.member_id)
        if link is None:
            urls = sender.local.config.advertise_peer_urls
            self.unknown_peers[sender.member_id] = Link(self, sender.member_id, urls)
        else:
            link.nudge()

    def disconnected_by(self, sender_id: int) -> None:
        """Handles a closed inbound connection, and discards the link if the peer is unknown."""
        unknown_peer = self.unknown_peers.pop(sender_id, None)
        if unknown_peer is not None:
            unknown_peer.close()

    async def handle_rpc(
        self, link: Link, serial: int, number: int, method: str, payload: bytes
    ) -> None:
        """Handles a peer RPC and sends the response."""
        handler = self.local.rpc_handlers.get(method)
        value, failure = b"", None
        if handler is None:
            failure = EtcdError(Code.UNIMPLEMENTED, f"unknown peer method {method!r}")
        else:
            try:
                value = await handler(payload)
            except EtcdError as error:
                failure = EtcdError(error.code, error.message)
        source = link.transport.process.name
        self.network.deliver(
            self.process.name, source, link.deliver_response, serial, number, value, failure
        )
