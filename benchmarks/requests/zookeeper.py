"""The requests of Curator's recipes, compared with ZooKeeper."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from benchmarks.comparison.processes import eventually
from benchmarks.comparison.results import Run
from benchmarks.comparison.session import Session
from benchmarks.requests import zookeeper_workloads as workloads
from benchmarks.requests.loads import after_change, counted
from benchmarks.requests.targets import FLAGS, Members, Row, Target, measure
from benchmarks.requests.zookeeper_workloads import (
    CONNECTIONS,
    HOT_NODES,
    VALUE,
    Load,
    path_of,
    pipeline,
)
from benchmarks.security import CREDENTIALS
from benchmarks.sides import Leader
from tests.support.ports import free_ports
from tests.support.servers import Cluster
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.real import Ensemble, four_letter_command, real_zookeeper

_HOT = [path_of(number) for number in range(HOT_NODES)]
_WIDE = "/wide"
"""A node with a tenth as many children as the tree has other nodes."""
_RAMP_UP_S = 0.1
_WARMUP_STEP_S = 0.5
_WARM_CORES = 0.15
"""The JVMs are warm when their compilers together use less of a core than this."""


def _compiler_s(pids: Sequence[int]) -> float:
    """Returns the CPU time of the JVMs' compiler threads."""
    ticks = 0
    for path in (each for pid in pids for each in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(OSError):  # the thread has exited
            name, _, fields = (path / "stat").read_text().rpartition(")")
            if "Compiler" in name:
                ticks += sum(map(int, fields.split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")


class Tree(Target):
    """With authentication, nodes have a digest ACL, and kvstore also checks its own user."""

    def __init__(
        self,
        session: Session,
        ports: Sequence[int],
        pids: Sequence[int],
        leader: Callable[[], Leader],
        members: Members | None = None,
    ) -> None:
        self.ports, self.pids = ports, pids
        self._leader, self._members = leader, members
        self._follower: bool = session.options.follower
        self._warmup_s: float = 0 if members else session.options.warmup
        self._credentials = ""
        self.find_leader()
        self._call(zk.create(_WIDE))

    def find_leader(self) -> Leader:
        """Lists the leader first in `ports`, or last with --follower."""
        leader = self._leader()
        self.ports = sorted(self.ports, key=lambda port: (port == leader.port) == self._follower)
        return leader

    def load(self) -> Load:
        return Load(self.ports, self._credentials)

    def _call(self, *requests: bytes) -> None:
        with self.load() as load:
            session = load.session()
            for first in range(0, len(requests), HOT_NODES):
                session.call(*requests[first : first + HOT_NODES])

    def grow(self, size: int) -> None:
        workloads.fill(self.ports[0], size, self.size)
        self._call(*(zk.create(f"{_WIDE}/node-{n}") for n in range(self.size, size, 10)))

    def authenticate(self, enabled: bool) -> None:
        if enabled == bool(self._credentials):
            return
        self._credentials = CREDENTIALS
        acl = workloads.CREATOR_ACL if enabled else zk.OPEN_ACL
        self._call(*(zk.set_acl(path, acl) for path in (_WIDE, *_HOT)))
        if self._members is not None:
            self._members.authenticate(enabled)
        self._credentials = CREDENTIALS if enabled else ""

    def change(self) -> None:
        self._call(zk.delete(f"{_WIDE}/node-0"), zk.create(f"{_WIDE}/node-0"))

    @contextmanager
    def probe(self) -> Iterator[Callable[[], object]]:
        with self.load() as load:
            yield partial(load.session().call, zk.get_data(_HOT[0]))

    def rate(self, seconds: int, workload: Callable[[Load], None]) -> Run:
        with self.load() as load:
            workload(load)
            load.run(_RAMP_UP_S)
            for _ in range(round(self._warmup_s / _WARMUP_STEP_S)):
                before = _compiler_s(self.pids)
                load.run(_WARMUP_STEP_S)
                if 0 <= _compiler_s(self.pids) - before < _WARM_CORES * _WARMUP_STEP_S:
                    break
            return counted(self, lambda: load.run(seconds))


class _WideListing:
    @contextmanager
    def connect(self, target: Tree) -> Iterator[Callable[[int], bytes]]:
        with target.load() as load:
            session = load.session()
            yield lambda _: session.call(zk.get_children(_WIDE))[0]

    def is_valid(self, target: Tree, response: bytes) -> bool:
        return len(zk.Reply(response).texts()) == target.size // 10


def _exists(load: Load) -> None:
    pipeline(load, [zk.exists(path, watch=True) for path in _HOT])


def _children(load: Load) -> None:
    parent = load.new_node()
    load.session().call(*(zk.create(f"{parent}/{n}", flags=zk.EPHEMERAL) for n in range(10)))
    pipeline(load, [zk.get_children(parent, watch=True)], (10).to_bytes(4))


def _create_and_delete(load: Load) -> None:
    parent = load.new_node()
    for number in range(CONNECTIONS):
        path = f"{parent}/{number}"
        requests = zk.create(path, VALUE, zk.EPHEMERAL, load.acl), zk.delete(path)
        pipeline(load, requests, connections=1)


def _multi(load: Load) -> None:
    # The results of a failed transaction have the type -1 instead of the operation's.
    requests = [zk.multi((zk.check(path), zk.set_data(path, VALUE))) for path in _HOT]
    pipeline(load, requests, zk.check("/")[:4])


def _set_sequentially(load: Load) -> None:
    """Writes through a follower or the leader, whichever `Tree` lists first."""
    pipeline(load, [zk.set_data(path, VALUE) for path in _HOT], connections=1, depth=1)


_WORKLOADS = {
    "get": workloads.get,
    "exists": _exists,
    "children": _children,
    "set": workloads.set_,
    "create-delete": _create_and_delete,
    "multi": _multi,
    "set-1": _set_sequentially,
    "lock": workloads.lock,
}
ROWS = {
    **{f"zookeeper-{n}": Row(partial(Tree.rate, workload=each)) for n, each in _WORKLOADS.items()},
    "zookeeper-children-wide": after_change(_WideListing()),
}


@contextmanager
def kvstore(session: Session, cluster: Cluster) -> Iterator[Tree]:
    """Runs the members with ZooKeeper's listener."""
    ports = dict(zip((each.client_port for each in cluster.servers), free_ports(3), strict=True))
    for server in cluster.servers:
        server.extra += (f"--listen-zookeeper=127.0.0.1:{ports[server.client_port]}",)
    with cluster:
        members = Members(session, cluster, b"/zookeeper/")

        def leader() -> Leader:
            port, term = members.find_leader()
            return Leader(ports[port], term)

        yield Tree(session, [*ports.values()], members.pids, leader, members)


def peer(session: Session, ensemble: Ensemble) -> Tree:
    def agreed() -> Leader | None:
        states = {port: four_letter_command(port, "srvr") for port in ensemble.ports}
        others = [port for port, state in states.items() if "Mode: follower" not in state]
        if len(others) != 1 or "Mode: leader" not in states[others[0]]:
            return None
        zxid = states[others[0]].partition("Zxid: ")[2].split()[0]
        return Leader(others[0], int(zxid, 16) >> 32)  # the epoch

    leader = partial(eventually, agreed, "ZooKeeper to elect a leader")
    return Tree(session, ensemble.ports, [each.pid for each in ensemble.processes], leader)


def run(session: Session) -> None:
    with session.scratch() as scratch, ExitStack() as stack:
        targets = {
            build: stack.enter_context(kvstore(session, session.members(build, scratch, FLAGS)))
            for build in session.builds
        }
        if not session.alone:
            ensemble = stack.enter_context(real_zookeeper(scratch, 3, jvm_options=workloads.JVM))
            targets["zookeeper"] = peer(session, ensemble)
            state = four_letter_command(ensemble.ports[0], "srvr")
            session.document.versions["zookeeper"] = state.partition(": ")[2].partition("-")[0]
        measure(session, ROWS, targets, "nodes")
