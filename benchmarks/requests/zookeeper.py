"""The requests of Curator's recipes, compared with ZooKeeper."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from benchmarks.comparison.results import Run
from benchmarks.comparison.session import Session
from benchmarks.requests.loads import after_change, counted
from benchmarks.requests.targets import FLAGS, Members, Row, Target, measure
from benchmarks.security import CREDENTIALS
from benchmarks.zookeeper import workloads
from benchmarks.zookeeper.workloads import CONNECTIONS, HOT_NODES, VALUE, Load, path_of, pipeline
from tests.support.ports import free_ports
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.real import four_letter_command, real_zookeeper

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
        ports: Sequence[int],
        pids: Sequence[int],
        members: Members | None = None,
        warmup_s: float = 0,
    ) -> None:
        self.pids = pids
        self._ports, self._members, self._warmup_s = ports, members, warmup_s
        self._credentials = ""
        self._call(zk.create(_WIDE))

    def load(self) -> Load:
        return Load(self._ports, self._credentials)

    def _call(self, *requests: bytes) -> None:
        with self.load() as load:
            session = load.session()
            for first in range(0, len(requests), HOT_NODES):
                session.call(*requests[first : first + HOT_NODES])

    def grow(self, size: int) -> None:
        workloads.fill(self._ports[0], size, self.size)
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


def run(session: Session) -> None:
    with session.scratch() as scratch, ExitStack() as stack:
        targets = {}
        for build in session.builds:
            cluster, ports = session.members(build, scratch, FLAGS), free_ports(3)
            for server, port in zip(cluster.servers, ports, strict=True):
                server.extra += (f"--listen-zookeeper=127.0.0.1:{port}",)
            members = Members(session, stack.enter_context(cluster), b"/zookeeper/")
            ports.insert(0, ports.pop(cluster.servers.index(members.server)))
            targets[build] = Tree(ports, members.pids, members)
        if not session.alone:
            peer = stack.enter_context(real_zookeeper(scratch, 3, jvm_options=workloads.JVM))
            states = {port: four_letter_command(port, "srvr") for port in peer.ports}
            mode = "Mode: follower" if session.options.follower else "Mode: leader"
            ports = sorted(states, key=lambda port: mode not in states[port])
            version = states[ports[0]].partition(": ")[2].partition("-")[0]
            session.document.versions["zookeeper"] = version
            pids = [each.pid for each in peer.processes]
            targets["zookeeper"] = Tree(ports, pids, warmup_s=session.options.warmup)
        measure(session, ROWS, targets, "nodes")
