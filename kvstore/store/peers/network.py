"""The TCP peer transport: outgoing links to all members, and the port on which they connect.

Each member dials every other member and sends only on the connections that it dialed (see `link`).
On inbound connections it only reads and responds. The two sides therefore never have to agree on
which connection to use.

A peer is accepted if its handshake names this cluster and this member, and it is neither this
member nor a removed one. This member may lag behind the entry that added a peer, and that peer may
be the leader, the only source of that entry. An unknown peer is therefore accepted and dialed back
at the address that it provides, and Raft decides which of its messages to accept. If the peer could
belong to another history, it is verified first (`member.membership.peer_history`).

Two restores of one backup produce the same cluster and member IDs, so both sides of a handshake
also compare their restores (`statemachine.incarnation`). A peer that turns out to be too old is
rejected (`member.membership.peer_version`).
"""

from __future__ import annotations

import asyncio
import logging
import random as random_module
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.base.tasks import TaskSet, cancel_and_wait
from kvstore.security.settings import TlsWrapper
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.errors import how_to_replace
from kvstore.store.member.transport import MEMBERS_QUERY, Cluster, LocalMember, SnapshotContent
from kvstore.store.member.worker import ThreadWorker
from kvstore.store.peers.address import (
    REMOVED,
    Address,
    DialTls,
    PeerRejectedError,
    SnapshotRejectedError,
)
from kvstore.store.peers.connection import FramedConnection
from kvstore.store.peers.dialer import Dialer
from kvstore.store.peers.limits import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    QUERY_TIMEOUT_S,
    UNKNOWN_PEERS_MAX,
)
from kvstore.store.peers.link import Link
from kvstore.store.peers.server import InboundConnection, PeerServer
from kvstore.store.peers.snapshot_transfer import (
    SnapshotReception,
    SnapshotSink,
    send_snapshot,
)
from kvstore.store.peers.wire import (
    TRANSFERS,
    FrameError,
    FrameKind,
    Hello,
    MessageFrames,
    Purpose,
    check_types,
    cluster_query_frame,
    frame,
    read_cluster,
)
from kvstore.store.statemachine import MemberRecord
from kvstore.store.statemachine.incarnation import RestoreIdentity
from kvstore.store.storage.disk import OsDisk
from raft.messages import InstallSnapshot, Message

TLS_REQUIRED_FRAME = frame(
    FrameKind.REFUSED, "this port requires TLS: the member's peer URL must begin with https://"
)
"""The frame sent to a peer that connects to a TLS port in plaintext."""

_LOG = logging.getLogger(__name__)


class TcpNetwork:
    """The `PeerNetwork` of a real cluster."""

    def __init__(
        self,
        *,
        server_tls: ssl.SSLContext | TlsWrapper | None = None,
        client_tls: DialTls | None = None,
        random: Callable[[], float] = random_module.random,
    ) -> None:
        """The TLS arguments apply to `https` peer URLs. `random()` provides jitter in [0, 1)."""
        self.server_tls = server_tls
        self.client_tls = client_tls
        self.random = random

    def connect(self, local: LocalMember) -> Peers:
        """Creates the transport of one member."""
        return Peers(local, self)

    async def wait(self, config: MemberConfig, respond: Callable[[int], Cluster]) -> PeerServer:
        """Listens before the member has bootstrapped. See `transport.PeerNetwork`."""
        server = PeerServer(None, respond)
        failure: OSError | None = None
        try:
            await server.listen_at(config.listen_peer_urls, self.server_tls)
        except OSError as error:
            failure = error
        if failure is not None:
            await server.stop()
            raise failure
        return server

    async def fetch_cluster(self, url: str, requester_id: int = MEMBERS_QUERY) -> Cluster:
        """Queries the member at a peer URL. Raises OSError or TimeoutError."""
        query = _Query()
        address = Address.of(url)
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                await address.connect(query, self.client_tls)
                query.write(cluster_query_frame(requester_id))
                return await query.response
        finally:
            query.response.cancel()
            query.abort("query finished")


class _Query(FramedConnection):
    """A connection for a single cluster query."""

    def __init__(self) -> None:
        super().__init__()
        self.set_frame_limit(FRAME_BYTES_MAX)
        self.response: asyncio.Future[Cluster] = asyncio.get_running_loop().create_future()

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == FrameKind.REFUSED:
            check_types(fields, str)
            self.response.set_exception(PeerRejectedError(fields[0]))
            self.close("refused")
            return
        if kind != FrameKind.CLUSTER:
            raise FrameError(f"expected CLUSTER, got frame kind {kind}")
        cluster = read_cluster(fields)
        if not self.response.done():
            self.response.set_result(cluster)

    def ended(self, reason: str) -> None:
        if not self.response.done():
            self.response.set_exception(ConnectionError(reason))


class Peers:
    """The TCP implementation of `transport.PeerTransport`."""

    def __init__(self, local: LocalMember, network: TcpNetwork) -> None:
        self.local = local
        self.cluster_id = local.cluster_id
        self.member_id = local.member_id
        self._network = network
        self._server = PeerServer(self)
        self._dialer = Dialer(
            local.cluster_id,
            local.member_id,
            local.config.advertise_peer_urls,
            network.client_tls,
            local.on_removed,
            MessageFrames(),
            self._registered_urls,
            local.restore_identity,
            self._other_restore_rejection,
        )
        self._incarnation_id = 0
        """The incarnation against which the open connections were checked."""
        self._loop = asyncio.get_running_loop()
        self._links: dict[int, Link] = {}
        self._unknown_peers: dict[int, Link] = {}
        self._removed: set[int] = set()
        """The members that have been removed since this process started."""
        self._inbound: dict[tuple[int, int], InboundConnection] = {}
        """The inbound connections by sender and purpose."""
        self._reception: SnapshotReception | None = None
        self._sink: SnapshotSink | None = None
        self._tasks = TaskSet()
        """The tasks that are closing links or checking versions."""
        self._sends = TaskSet()
        """The outgoing snapshot transfers."""

    # ---- lifecycle -------------------------------------------------------------------------

    async def start(self) -> None:
        """Listens on all --listen-peer-urls. Raises OSError if one cannot be bound."""
        config = self.local.config
        self._sink = SnapshotSink(
            self.cluster_id,
            self.member_id,
            self.local.snapshot_dir,
            self.local.received_store,
            OsDisk(sync=not config.unsafe_no_fsync),
            ThreadWorker("peer-snapshots"),
            ThreadWorker("peer-extraction"),
            self.local.on_snapshot,
            self.local.prepare_snapshot,
            self.local.on_snapshot_offered,
        )
        failure: OSError | None = None
        try:
            await self._server.listen_at(config.listen_peer_urls, self._network.server_tls)
        except OSError as error:
            failure = error
        if failure is not None:
            await self.stop()
            raise failure

    async def stop(self) -> None:
        """Closes all listeners and connections."""
        links = [*self._links.values(), *self._unknown_peers.values()]
        self._links.clear()
        self._unknown_peers.clear()
        await asyncio.gather(*(link.close() for link in links))
        await cancel_and_wait(*self._sends)
        await self._server.stop()
        if self._reception is not None:
            self._reception.task.cancel()
            await asyncio.wait((self._reception.task,))
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._sink is not None:
            sink, self._sink = self._sink, None
            await sink.extractor.close()
            await sink.worker.close()

    def update(self, members: Sequence[MemberRecord]) -> None:
        """Sets the list of peers, and closes the links and connections of any others."""
        current = {member.id: member for member in members if member.peer_urls}
        current.pop(self.member_id, None)
        for member_id in self._links.keys() - current.keys():
            self._removed.add(member_id)
            self._tasks.spawn(self._links.pop(member_id).close())
            self._disconnect(member_id, "the peer is no longer a member")
        for member_id, member in current.items():
            self._removed.discard(member_id)
            link = self._links.get(member_id) or self._unknown_peers.pop(member_id, None)
            if link is None:
                link = self._link(member_id, member.peer_urls)
            link.urls = member.peer_urls
            self._links[member_id] = link
        if (incarnation_id := self.local.incarnation().id) != self._incarnation_id:
            self._incarnation_id = incarnation_id
            reason = "reconnecting to compare restores"
            self._server.disconnect_all(reason)
            for link in (*self._links.values(), *self._unknown_peers.values()):
                link.reconnect(reason)

    def _registered_urls(self) -> tuple[str, ...]:
        members = self.local.cluster().members
        return next((each.peer_urls for each in members if each.id == self.member_id), ())

    def _link(self, peer_id: int, urls: Sequence[str]) -> Link:
        return Link(
            peer_id,
            urls,
            dialer=self._dialer,
            metrics=self.local.metrics,
            supervisor=self.local.supervisor,
            random=self._network.random,
            on_connected=lambda link: self._tasks.spawn(self._check_version(link)),
            on_unreachable=self.local.on_unreachable,
        )

    async def _check_version(self, link: Link) -> None:
        connected_at = link.connected_at
        rejection = await self.local.version_rejection(link.peer_id)
        if rejection and link.connected_at == connected_at:
            _LOG.error("%s", rejection)
            link.rejection = rejection
            self._disconnect(link.peer_id, "the peer's version is too old")

    def _disconnect(self, peer_id: int, reason: str) -> None:
        """Closes the connections on which a peer sends messages."""
        for purpose in (Purpose.PEER, Purpose.BULK):
            inbound = self._inbound.pop((peer_id, purpose), None)
            if inbound is not None:
                inbound.abort(reason)

    # ---- to peers --------------------------------------------------------------------------

    def send(self, peer_id: int, messages: Sequence[Message]) -> None:
        """Sends messages immediately. They may be dropped."""
        link = self._find_link(peer_id)
        if link is not None:
            link.send(messages)
        else:
            self._loop.call_soon(self.local.on_unreachable, peer_id)

    async def call(self, peer_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Calls a peer. Raises its EtcdError, or OSError or TimeoutError without a response."""
        link = self._find_link(peer_id)
        if link is None:
            raise ConnectionError(f"member {peer_id:x} is not known")
        return await link.call(method, payload, timeout_s)

    async def send_snapshot(
        self, peer_id: int, message: InstallSnapshot, content: SnapshotContent
    ) -> bool:
        """Sends a snapshot file. Returns whether the peer has verified and persisted it.

        Raises OSError, TimeoutError or StorageError if the transfer fails.
        """
        link = self._find_link(peer_id)
        if link is None or self._sink is None:
            raise ConnectionError(f"member {peer_id:x} is not known")
        began = time.perf_counter()
        send = self._sends.spawn(
            send_snapshot(self._dialer, link.current_url, message, content, link.window())
        )
        try:
            await send
        except SnapshotRejectedError as error:
            _LOG.warning("member %x rejected the snapshot: %s", peer_id, error)
            return False
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if caller is not None and caller.cancelling():
                raise
            raise ConnectionError("this member is stopping") from None
        _LOG.info(
            "sent snapshot at index %d to %x in %.1f s",
            message.meta.index,
            peer_id,
            time.perf_counter() - began,
        )
        return True

    def active_since(self, peer_id: int) -> float | None:
        """Returns the loop time since which the peer has been connected, or None."""
        link = self._links.get(peer_id)
        return None if link is None or link.rejection else link.connected_at

    def _find_link(self, peer_id: int) -> Link | None:
        return self._links.get(peer_id) or self._unknown_peers.get(peer_id)

    # ---- from peers (called by the server's connections) -----------------------------------

    def rejection_reason(self, hello: Hello) -> str:
        """Returns the reason to reject a peer's handshake, or "" to accept it."""
        sender = hello.sender
        if hello.cluster_id != self.cluster_id:
            majority = self._has_majority()
            return other_cluster_rejection(hello, self.local.cluster(), has_majority=majority)
        if hello.target != self.member_id:
            return f"this is member {self.member_id:x}, not member {hello.target:x}"
        if sender == self.member_id or sender == 0:
            return f"{sender:x} is not the ID of another member"
        if rejection := self._other_restore_rejection(sender, hello.restore):
            return rejection
        if sender in self._removed or self.local.removed(sender):
            return f"member {sender:x} {REMOVED}"
        if (link := self._find_link(sender)) and link.rejection:
            return link.rejection
        unknown = sender not in self._links and sender not in self._unknown_peers
        if unknown and (not hello.peer_urls or len(self._unknown_peers) >= UNKNOWN_PEERS_MAX):
            return f"member {sender:x} is unknown"
        if unknown and not self.local.admits(sender, hello.peer_urls):
            return f"member {sender:x} is unknown, and its history is not verified"
        if hello.purpose in TRANSFERS and (it := self._reception) and not it.missing_bytes:
            return f"a snapshot from {it.sender:x} is being verified"
        return ""

    def _other_restore_rejection(self, peer_id: int, restore: RestoreIdentity) -> str:
        """Returns the reason to reject a peer whose data comes from another restore, or ""."""
        incarnation = self.local.incarnation()
        if not incarnation.excludes(peer_id, restore):
            return self._late_restore_rejection(peer_id, restore)
        text = (
            f"members {self.member_id:x} and {peer_id:x} come from different restores of a backup"
        )
        members = self.local.cluster().members
        peer = next((each for each in members if each.id == peer_id), None)
        if peer is None or not self._has_majority():
            return text
        return _with_advice(f"{text}, and {self.member_id:x} is in the majority. ", peer, members)

    def _late_restore_rejection(self, peer_id: int, restore: RestoreIdentity) -> str:
        """Keeps a member that missed a later restore from reviving its cluster with a peer of that
        restore. A peer that is merely late joins as soon as the others have a majority."""
        if not restore.directory_id:
            return ""
        voters = sum(not each.is_learner for each in self.local.cluster().members)
        if not self.local.incarnation().is_late(peer_id, restore, voters) or self._has_majority():
            return ""
        return (
            f"the restored cluster of member {self.member_id:x} has run without member "
            f"{peer_id:x}, which may come from a later restore, and has no majority now; start its "
            "other members, or stop this one if the backup has been restored again"
        )

    def _has_majority(self) -> bool:
        """Returns whether this member and its connected peers include a majority of the voters."""
        voters = [member.id for member in self.local.cluster().members if not member.is_learner]
        connected = [
            id_ for id_ in voters if id_ == self.member_id or self.active_since(id_) is not None
        ]
        return 2 * len(connected) > len(voters)

    @property
    def others(self) -> int:
        """The number of other members."""
        return len(self._links)

    def connected(self, inbound: InboundConnection, hello: Hello) -> None:
        """Registers a peer after its handshake, replacing any older connection, and dials back."""
        sender = hello.sender
        older = self._inbound.get((sender, hello.purpose))
        self._inbound[sender, hello.purpose] = inbound
        if older is not None:
            older.abort("replaced by a newer connection")
        if hello.purpose != Purpose.PEER:
            return
        link = self._find_link(sender)
        if link is None:
            _LOG.info(
                "accepted a connection from member %x, which is not in the local member list yet",
                sender,
            )
            self._unknown_peers[sender] = self._link(sender, hello.peer_urls)
        else:
            if hello.peer_urls and self.local.repairing():
                # Either the old member list or the peer's flags may be out of date.
                link.urls = tuple(dict.fromkeys((*link.urls, *hello.peer_urls)))
            link.nudge()

    def disconnected(self, inbound: InboundConnection, hello: Hello) -> None:
        """Unregisters a closed inbound connection."""
        sender = hello.sender
        if self._inbound.get((sender, hello.purpose)) is not inbound:
            return
        del self._inbound[sender, hello.purpose]
        if hello.purpose != Purpose.PEER:
            return
        link = self._unknown_peers.pop(sender, None)
        if link is not None:
            self._tasks.spawn(link.close())

    def receive_snapshot(self, inbound: InboundConnection, hello: Hello) -> SnapshotReception:
        """Starts receiving a snapshot, and aborts any transfer that still lacks data.

        Waiting for a former leader's transfer could leave the new leader without a quorum. A former
        leader that connects late costs the new one a single retry.
        """
        assert self._sink is not None, "the transport has not been started"
        before = self._reception
        if before is not None:
            before.abort(f"replaced by a newer transfer from {hello.sender:x}")
        reception = SnapshotReception(inbound, hello, self._sink, before)
        self._reception = reception
        reception.task.add_done_callback(lambda _task: self._received(reception))
        return reception

    def _received(self, reception: SnapshotReception) -> None:
        if self._reception is reception:
            self._reception = None


# ---- other cluster ------------------------------------------------------------------------------
# Builds the rejection for a member of another cluster that has the address of one of our members.
#
# This happens if a host misses a restore and still has the old data. Each side logs the other's
# rejection. Only a majority can determine which data is correct, so only a member that is connected
# to a majority includes the command that replaces the other member.


_TEXT_BYTES_MAX: Final = HANDSHAKE_BYTES_MAX // 2


def other_cluster_rejection(hello: Hello, own: Cluster, *, has_majority: bool) -> str:
    """Returns the rejection message, with recovery instructions if they are known."""
    text = f"cluster {hello.cluster_id:x} is not this member's cluster {own.cluster_id:x}"
    urls = set(hello.peer_urls)
    member = next((each for each in own.members if not urls.isdisjoint(each.peer_urls)), None)
    if member is None or not has_majority:
        return text
    text += (
        f", which has a majority. The data at {', '.join(hello.peer_urls)} predates a restore or "
        "belongs to another cluster. "
    )
    return _with_advice(text, member, own.members)


def _with_advice(text: str, member: MemberRecord, all_members: Sequence[MemberRecord]) -> str:
    """Appends the command that replaces a member, with endpoints if they fit into a handshake."""
    for members in (all_members, ()):
        advice = how_to_replace(member.id, member.name, member.peer_urls, members)
        if len((text + advice).encode()) <= _TEXT_BYTES_MAX:
            break
    return text + advice
