"""Module paths and exported names of earlier versions resolve to the current objects."""

import ast
import re
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from pkgutil import resolve_name

import pytest

from kvstore.client import TlsError, Watch
from kvstore.client.registry import LeastRequests
from kvstore.moved import MODULES, NAMES, current_name
from raft.node import Config, RaftNode
from raft.types import ConfState, Filed, HardState, Role
from tests.support import commits
from tests.support.builds import ROOT, environment

EARLIER = (commits.FORMAT_1, commits.BEFORE_BOOTSTRAP_CHECK)
GONE = {
    "kvstore.api.grpcio_transport": "GrpcioTransport",
    "kvstore.api.http2.limits": "LISTEN_BACKLOG SERVER_HELD_BYTES",
    "kvstore.api.limits": "EVENT_BATCH LOOP_BATCHES MAX_CONCURRENT_STREAMS MIN_CLIENT_PING_MS "
    "PENDING_CALLS",
    "kvstore.api.native_transport": "Fallback NativeTransport",
    "kvstore.client.base": "unary_on",
    "kvstore.client.limits": "UNARY_ATTEMPTS_MAX",
    "kvstore.client.registry.limits": "WATCH_BUFFER",
    "kvstore.client.registry.stream": "heartbeat_stream watch_stream",
    "kvstore.client.snapshots": "SNAPSHOT_PATH",
    "kvstore.client.watching": "WATCH_PATH",
    "kvstore.gateways.consul.limits": "RELOAD_PAUSE_S",
    "kvstore.gateways.json.limits": "BODY_S HELD_BYTES READ_AT_ONCE_BYTES",
    "kvstore.gateways.limits.limits": "CLIENTS_TOLD",
    "kvstore.gateways.page.asking": "Held",
    "kvstore.gateways.page.limits": "BODIES_BYTES_MAX BODY_S",
    "kvstore.machine.compaction": "sweep_slice",
    "kvstore.mesh.envoy.guards": "request_rules",
    "kvstore.mesh.limits": "REGEX_REPEAT_MAX",
    "kvstore.node.streams": "snapshot_chunks",
    "kvstore.registry.feeds": "plain_events",
    "kvstore.serving.transports": "Transport choose_transport load_transport",
    "kvstore.storage.memory_store": "MemoryReadTxn MemoryStore MemoryWriteTxn",
    "kvstore.storage.snapshot": "Frames framed_bytes",
    "kvstore.storage.store": "Image",
    "kvstore.storage.wal_replay": "Span",
}
"""Internal helpers and their limits that were deleted, and that no application has a use for."""


@pytest.mark.integration
@pytest.mark.parametrize("commit", EARLIER)
def test_modules_and_exported_names_of_earlier_versions_resolve(commit, tmp_path):
    """Both paths must give the same module, because a second copy would break `except`."""
    checkout = commits.require(commit, tmp_path / "old", to_run=False)
    missing, copies = [], []
    for path in sorted((checkout / "kvstore").rglob("*.py")):
        old = ".".join(path.relative_to(checkout).with_suffix("").parts).removesuffix(".__init__")
        expected = set(exported_names(path)) - set(GONE.get(old, "").split())
        if old.endswith("_pb2") or (old in GONE and not expected):
            continue
        module = import_module(old)
        missing += [f"{old}.{name}" for name in expected if not hasattr(module, name)]
        if module is not import_module(current_name(old)):
            copies.append(old)
    assert (missing, copies) == ([], [])


def exported_names(path):
    found = re.search(r"\n__all__ = (\(.*?\)|\[.*?\])", path.read_text(), re.DOTALL)
    return ast.literal_eval(found[1]) if found else ()


def test_old_module_path_resolves_to_the_same_module():
    for old, new in MODULES.items():
        package, _, name = old.rpartition(".")
        assert import_module(old) is import_module(new), old
        assert getattr(import_module(package), name, None) is import_module(new), old


def test_old_name_resolves_to_the_same_object():
    for module_name, section in NAMES.items():
        module = import_module(module_name)
        for line in section.strip().splitlines():
            old, new = line.split(" = ")
            expected = resolve_name(new if "." in new else f"{module_name}:{new}")
            assert getattr(module, old) is expected, f"{module_name}: {line}"


@pytest.mark.parametrize("package", ["kvstore.client.registry", "kvstore.client.recipes"])
def test_star_import_includes_old_names(package):
    scope: dict[str, object] = {}
    exec(f"from {package} import *", scope)
    old, new = ("Idle", "Sleep") if package.endswith("recipes") else ("Stray", "InvalidEntry")
    assert scope[old] is scope[new]


def test_old_attribute_names_of_public_classes_work():
    assert vars(Watch)["trouble"] is vars(Watch)["current_error"]
    assert hasattr(RaftNode, "wanted_snapshot")
    assert LeastRequests().under_way("a") == 0
    error = TlsError("handshake failed")
    error.lasting = False
    assert (error.lasting, error.permanent) == (False, False)


def test_raft_node_works_through_its_old_names():
    node = RaftNode(
        Config(node_id=1, random=lambda _below: 0),
        hard_state=HardState(1, 0, 2),
        conf=ConfState((1, 2)),
        snapshot=(2, 1),
        entries=[],
        applied=0,
        filed=Filed((0, 0), [(1, 1)], [2]),
    )
    assert (node.floor_index, node.filed_conf_changes) == (0, [2])
    assert not any((node.offered, node.learners_wait, node.disk_hangs, node.wanted_snapshot))
    assert node.committed_behind(peer=3, index=0, term=1) is None
    node.feed_learners(most=1)
    node.give_up_leader()
    node.abstain(abstains=True)
    state = node._state
    assert (node.role, state.abstains, state.campaigns_suppressed) == (Role.FOLLOWER, True, True)
    state.now, state.after, state.log.handed = [], [], 1
    assert state.now is state.messages
    assert state.after is state.messages_after_persist
    assert state.log.applying == 1


def test_command_kinds_keep_their_numbers():
    from kvstore.api.facade import Write  # type: ignore[import-not-found]

    assert (Write.PUT, Write.ALARM) == (1, 8)


def test_no_alias_shadows_a_current_module():
    paths = [ROOT / Path(*name.split(".")) for name in MODULES]
    sources = [each for path in paths for each in (path.with_suffix(".py"), path / "__init__.py")]
    assert [source for source in sources if source.exists()] == []


def test_from_import_resolves_old_names():
    from kvstore.api.services import mesh_sight  # type: ignore[attr-defined]
    from kvstore.node import wire  # type: ignore[attr-defined]
    from kvstore.node.peers import TcpNetwork  # type: ignore[import-not-found]

    assert wire is import_module("kvstore.store.peers.wire")
    assert callable(mesh_sight.sight)
    assert TcpNetwork.__module__ == "kvstore.store.peers.network"


def test_placeholder_of_an_old_path_forwards_to_the_current_module(monkeypatch):
    """A thread that waits for another thread's import of the same path receives the placeholder."""
    old = "kvstore.base.documents"
    current = import_module(old)
    monkeypatch.delitem(sys.modules, old)
    spec = find_spec(old)
    assert spec is not None
    assert spec.loader is not None
    placeholder = module_from_spec(spec)
    spec.loader.exec_module(placeholder)
    assert placeholder.Place is current.Place
    assert placeholder.annotations is current.annotations


CLIENT_APPLICATION = """
import sys
opened = []
sys.addaudithook(lambda event, args: event == "open" and opened.append(str(args[0])))
from kvstore.client import AsyncClient, Client, Lock, operations
from kvstore.client.registry import Registry
from kvstore.integrations import wsgi
import kvstore.model.names
Client("localhost").get
assert not any(path.endswith("moved.txt") for path in opened)
{statement}
assert old is {current}
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("statement", "current"),
    [
        ("import kvstore.client.leaving as old", "kvstore.client.errors"),
        ("from kvstore.client.recipes import Idle as old", "kvstore.client.recipes.Sleep"),
        ("from kvstore.model.names import Invalid as old", "kvstore.model.names.ValidationError"),
    ],
)
def test_client_reads_the_aliases_only_for_an_old_name(statement, current):
    code = CLIENT_APPLICATION.format(statement=statement, current=current)
    subprocess.run([sys.executable, "-c", code], check=True, env=environment())


def test_unknown_module_and_name_raise():
    with pytest.raises(ModuleNotFoundError, match=r"kvstore\.node\.nothing"):
        import_module("kvstore.node.nothing")
    with pytest.raises(AttributeError, match="nothing"):
        _ = import_module("kvstore.api.facade").nothing
