"""Imports from a ZooKeeper stand-in. tests/compat/zookeeper/test_import.py uses a real one."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock
from urllib.parse import quote_plus

import pytest
from click.testing import CliRunner

from kvstore.agent.importer.source import SourceError
from kvstore.cli.main import cli
from kvstore.client import AsyncClient
from kvstore.extensions.zookeeper.flags import ZooKeeperSettings
from kvstore.extensions.zookeeper.import_service import ZooKeeperService
from kvstore.extensions.zookeeper.importer.client import (
    AccessDeniedError,
    NodeMissingError,
    ZooKeeperClient,
    ZooKeeperCredentials,
    parse_ensemble,
)
from kvstore.extensions.zookeeper.importer.instances import ZooKeeperSource
from kvstore.extensions.zookeeper.importer.preflight import Preflight
from kvstore.extensions.zookeeper.importer.tree import TreeCopier, TreeOptions
from kvstore.extensions.zookeeper.importing import import_nodes
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.pb import zookeeper_pb2 as pb
from kvstore.store.statemachine.znodes.types import Create, CreateMode, SetData, Stat
from tests.support.event_loops import in_real_time, on_loop
from tests.support.in_process.apis import build_api
from tests.unit.extensions.zookeeper.sessions import node_of
from tests.unit.frontends.grpc.serving import transport
from tests.unit.registry.cluster import registry_cluster

OPEN = [(31, "world", "anyone")]


class Source:
    """Serves fixed nodes. A value that is an exception is raised when the node is read."""

    def __init__(self, nodes: dict[str, Any], chroot: str = "") -> None:
        self.nodes = nodes
        self.acls: dict[str, list[tuple[int, str, str]]] = {}
        self.created: dict[str, int] = {}
        self.ensemble = parse_ensemble("zk" + chroot)
        self.changed = asyncio.Event()

    async def connect(self) -> None:
        pass

    close = connect

    def _names(self, path: str) -> list[str]:
        parts = (each.rpartition("/") for each in self.nodes)
        return [name for parent, _, name in parts if name and (parent or "/") == path]

    async def stat(self, path: str, watch: bool = False) -> Any:
        from kazoo.protocol.states import ZnodeStat

        if path not in self.nodes:
            return None
        count = len(self._names(path))
        cversion = (2 * self.created.get(path, count) - count + 2**31) % 2**32 - 2**31
        return ZnodeStat(*Stat(1, 1, 10, 20, 3, cversion, 4, "ephemeral" in path, 0, count, 1))

    async def data(self, path: str, watch: bool = False) -> Any:
        value = self.nodes.get(path, NodeMissingError())
        if isinstance(value, Exception):
            raise value
        return value, await self.stat(path)

    async def children(self, path: str, watch: bool = False) -> Any:
        return self._names(path), (await self.data(path))[1]

    async def acl(self, path: str) -> Any:
        return self.acls.get(path, OPEN)


@asynccontextmanager
async def member(directory: Path) -> AsyncIterator[tuple[Tree, str]]:
    async with registry_cluster(directory, "a") as cluster:
        node = cluster.registries["a"].member
        api = build_api(node)
        tree = Tree(api.context, b"/zookeeper/")
        api.parts.get(ZooKeeperService).importer = partial(
            import_nodes, api.context.store, tree, settings=ZooKeeperSettings()
        )
        front = transport(api.table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        try:
            yield tree, address
        finally:
            await front.stop(0)


async def copy(source: Any, address: str, *accepted: str, **options: Any) -> dict[str, str]:
    outcomes: dict[str, str] = {}

    def report(outcome: str, path: str, _reason: str) -> None:
        assert path not in outcomes
        outcomes[path] = outcome

    async with AsyncClient(address) as client:
        tree = TreeOptions(**options)
        preflight = AsyncMock(lockout=AsyncMock(return_value=""))
        await TreeCopier(source, client, tree, report, preflight, accepted.__contains__).run()
    return {path: outcome for path, outcome in outcomes.items() if outcome != "unchanged"}


@pytest.mark.integration
@in_real_time("uses grpcio")
async def test_tree_is_copied_and_repeating_changes_nothing(tmp_path: Path) -> None:
    copied: dict[str, Any] = {"/": b"root", "/q": None, "/lock": b"", "/lock/a": b"x" * 300_000}
    copied |= {f"/q/{number}": b"" for number in range(130)}
    left_out = {
        "/ephemeral": (b"", "skipped"),
        "/private": (AccessDeniedError(), "denied"),
        "/masked": (b"", "denied"),
        "/sasl": (b"", "rejected"),
        "/large": (bytes(2**20), "rejected"),
        "/huge": (bytes(2**21), "rejected"),
        "/cache": (b"", "excluded"),
    }
    source = Source({**copied, "/zookeeper": b"", "/deleted": NodeMissingError()})
    for path, (data, _) in left_out.items():
        source.nodes |= {path: data, f"{path}/child": b""}
    source.acls = {"/masked": [(31, "digest", "a:x")], "/sasl": [(31, "sasl", "a@b@c")]}
    source.created["/q"] = 2**30 + 5  # overflows cversion
    options: dict[str, Any] = {"exclude": ["/cach*"], "containers": ["/l*k"]}
    reported = {path: outcome for path, (_, outcome) in left_out.items()}
    expected = dict.fromkeys(copied, "copied") | reported
    async with member(tmp_path) as (tree, address):
        assert await copy(source, address, dry_run=True, **options) == expected
        assert await tree.read(lambda view: view.get("/q")) is None
        assert await copy(source, address, **options) == expected
        revision = node_of(tree).revision
        assert await copy(source, address, **options) == reported
        assert node_of(tree).revision == revision
        lock, queue = await tree.read(lambda view: (view.export("/lock"), view.export("/q")))
        assert lock and lock.flags == CreateMode.CONTAINER
        assert queue and (queue.data, queue.ctime, queue.mtime, queue.version) == (None, 10, 20, 3)
        created = await tree.write([Create("/q/n-", flags=CreateMode.PERSISTENT_SEQUENTIAL)])
        assert created.results[0].path == "/q/n-1073741829"


@in_real_time("uses grpcio")
async def test_subtree_is_copied_only_below_the_acls_that_protect_it(tmp_path: Path) -> None:
    source = Source({"/": AccessDeniedError(), "/a": b"", "/a/b": b""}, "/a/b")
    restricted = [(31, "ip", "10.0.0.1")]
    source.acls = {"/": restricted, "/a": restricted}
    async with member(tmp_path) as (tree, address):
        assert await copy(source, address) == {"/": "denied"}
        assert (await copy(source, address, "/", dry_run=True))["/a/b"] == "copied"
        source.nodes["/a"] = AccessDeniedError()
        for dry_run in (True, False):
            assert (await copy(source, address, "/", "/a", dry_run=dry_run))["/a/b"] == "rejected"
        source.nodes["/a"] = b""
        source.nodes["/"] = b""
        await tree.write([Create("/a")])
        assert await copy(source, address) == {"/": "copied", "/a": "differs"}
        root, node = await tree.read(lambda view: (view.export("/"), view.export("/a/b")))
        assert root and list(root.acl) == restricted and node is None
        assert await copy(source, address, "/a") == {"/a": "differs", "/a/b": "copied"}
        source.nodes["/a"] = AccessDeniedError()
        assert await copy(source, address, "/a") == {"/a": "denied"}


@in_real_time("uses grpcio")
async def test_only_named_nodes_expire(tmp_path: Path) -> None:
    paths = ("/equal", "/other", "/ttl", "/named")
    source = Source({"/": b"", "/equal/a": b"", "/named/a": b""} | dict.fromkeys(paths, b""))
    async with member(tmp_path) as (tree, address):
        await copy(source, address, containers=paths[:2] + paths[3:], ttls_ms=[("/ttl", 10**6)])
        await tree.write([SetData("/other", b"here")])
        outcomes = await copy(source, address, overwrite=True, containers=["/named"])
        assert outcomes == {"/equal": "updated", "/other": "replaced", "/ttl": "updated"}
        nodes = await tree.read(lambda view: [view.export(path) for path in paths])
        assert [each and each.flags for each in nodes] == [0, 0, 0, CreateMode.CONTAINER]


@in_real_time("uses grpcio")
async def test_overwriting_raises_the_versions_of_what_changes(tmp_path: Path) -> None:
    source = Source({"/": b"", "/data": b"", "/acl": b""})
    async with member(tmp_path) as (tree, address):
        await copy(source, address)
        source.nodes["/data"], source.acls["/acl"] = b"new", [(31, "ip", "10.0.0.1")]
        await copy(source, address, overwrite=True)
        nodes = await tree.read(lambda view: [view.export("/data"), view.export("/acl")])
        assert [each and (each.version, each.aversion) for each in nodes] == [(4, 4), (3, 5)]
        assert await copy(source, address) == {}


@in_real_time("uses grpcio")
async def test_nodes_are_not_omitted_silently(tmp_path: Path) -> None:
    system = [f"/zookeeper{name}" for name in ("", "/config", "/quota", "/app", "/old")]
    nodes = dict.fromkeys(("/", "/q[1]", "/q2", "/r1", "/r12", *system), b"")
    async with member(tmp_path) as (_, address):
        outcomes = await copy(Source(nodes), address, exclude=["/q[1]", "/r?", "/*/old"])
        assert {path: outcome for path, outcome in outcomes.items() if path != "/"} == {
            **dict.fromkeys(("/q[1]", "/r1"), "excluded"),
            **dict.fromkeys(("/q2", "/r12"), "copied"),
            "/zookeeper/app": "rejected",
        }
        for chroot in system:
            with pytest.raises(SourceError, match="/zookeeper is reserved"):
                await copy(Source(nodes, chroot), address)


@in_real_time("uses grpcio")
async def test_unknown_sasl_user_is_reported(tmp_path: Path) -> None:
    users = ("bob", "kafka/h1@EXAMPLE.COM")
    nodes = [
        pb.Node(path=f"/{at}", acl=[pb.Acl(perms=31, scheme="sasl", id=user)])
        for at, user in enumerate(users)
    ]
    async with member(tmp_path) as (tree, _):
        settings = ZooKeeperSettings(sasl_passwords={"bob": "secret"})
        response = await import_nodes(
            tree._store, tree, pb.ImportNodesRequest(nodes=nodes), settings
        )
        assert not response.results[0].reason and users[1] in response.results[1].reason
        nodes[1].data = b"new"
        for overwrite in (False, True):
            request = pb.ImportNodesRequest(nodes=nodes, overwrite=overwrite)
            reason = (await import_nodes(tree._store, tree, request, settings)).results[1].reason
            assert reason.startswith("different data; warning") and users[1] in reason


@pytest.mark.parametrize(
    ("has_certificate", "version", "perms", "is_left_out"),
    [
        (False, "3.8", 0, True),
        (True, "3.8", 0, False),
        (False, "3.8", 1, True),
        (False, "3.4", 1, False),
        (False, "3.4", 0, True),
    ],
)
@on_loop
async def test_skip_acl_is_reported_only_if_nothing_else_explains_the_access(
    has_certificate: bool, version: str, perms: int, is_left_out: bool
) -> None:
    probe: Any = Source(dict.fromkeys(["/a"] if version == "3.4" else ["/a", "/zookeeper/config"]))
    probe.acls["/a"] = acl = [(31, "digest", "ann:hash"), (perms, "world", "anyone")]
    probe.has_certificate = has_certificate
    preflight = Preflight(Mock(without_login=lambda _: probe))
    preflight._can_probe = True
    node = pb.Node(path="/a", acl=[pb.Acl(perms=p, scheme=s, id=id_) for p, s, id_ in acl])
    assert ("skipACL" in await preflight.lockout(node)) == is_left_out


@in_real_time("uses grpcio")
async def test_revision_is_raised_before_the_copy(tmp_path: Path) -> None:
    source: Any = Source({"/": b"", "/a": b""})
    source.zxid = 0x5_0000_1234
    async with member(tmp_path) as (tree, address):
        await copy(source, address, raise_revision=True, dry_run=True)
        assert (
            node_of(tree).revision < 100 and "raise-revision" not in node_of(tree).machine.features
        )
        for _ in range(2):
            await copy(source, address, raise_revision=True)
            node = await tree.read(lambda view: view.get("/a"))
            assert node and node.stat.czxid == node_of(tree).revision == 0x6_0000_0001


@pytest.mark.patches
@in_real_time("uses grpcio")
async def test_concurrent_write_is_not_overwritten(tmp_path: Path) -> None:
    source = Source({"/": b"", "/a": b"", "/a/b": b"source", "/other": b""}, "/a/b")
    async with member(tmp_path) as (tree, address):
        write = tree.write

        async def write_after_a_client(operations: Any, session: int = 0) -> Any:
            vars(tree).pop("write")
            await write([Create("/a"), Create("/a/b", b"here"), Create("/a/b/c")])
            return await write(operations)

        vars(tree)["write"] = write_after_a_client
        expected = {"/a": "updated", "/a/b": "differs", "/a/b/c": "extra"}
        assert await copy(source, address) == expected
        assert (await copy(source, address, overwrite=True))["/a/b"] == "replaced"
        await write([SetData("/a/b", b"source")])
        assert await copy(source, address) == {"/a/b/c": "extra"}
        node = await tree.read(lambda view: view.export("/a/b"))
        assert node and (node.data, node.version, node.sequence) == (b"source", 4, 1)


@on_loop
async def test_instances_are_read_completely_or_not_at_all() -> None:
    provider = quote_plus("dubbo://10.0.0.1:20880/org.Greeter?application=web&token=secret")
    fake: Any = Source(dict.fromkeys(("/c", "/c/services", "/c/services/web", "/c/dubbo")), "/c")
    fake.nodes |= {
        "/c/services/web/a": json.dumps({"address": "10.0.0.1", "port": 80}).encode(),
        **dict.fromkeys(("/c/dubbo/org.Greeter", "/c/dubbo/org.Greeter/providers")),
        **dict.fromkeys(f"/c/dubbo/org.Greeter/providers/{name}" for name in (provider, "secret")),
    }
    source = ZooKeeperSource(fake, "/services", "/dubbo/")
    snapshot = await source.read()
    assert [each.port for each in snapshot.instances] == [80, 20880] and snapshot.complete
    assert list(snapshot.skipped) == ["/c/dubbo/org.Greeter/providers/..."]
    fake.nodes["/c/services/web"] = AccessDeniedError()
    assert not (await source.read()).complete
    fake.nodes["/c/services/web"] = SourceError("session expired")
    with pytest.raises(SourceError, match="session expired"):
        await source.read()
    fake.nodes.clear()
    with pytest.raises(SourceError, match="/c does not exist"):
        await source.read()


def test_connect_string_is_normalized() -> None:
    assert str(parse_ensemble("zookeeper://B, [::1]:1,a:2/x/y/")) == "[::1]:1,a:2,b:2181/x/y"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("import-zookeeper a:secret@zk", "must not contain credentials"),
        ("import-zookeeper http://zk", "expected HOST:PORT"),
        ("import-zookeeper zk:65536", "expected HOST:PORT"),
        ("import-zookeeper zk/a//b", "empty or relative segment"),
        ("import-zookeeper zk --source-sasl", "requires a user"),
        ("import-zookeeper zk --source-sasl --source-user=zoë:secret", "ASCII name"),
        ("import-zookeeper zk --ttl=/a", "expected PATTERN=DURATION"),
        ("import-zookeeper zk --container=locks", "invalid pattern 'locks'"),
        ("import-zookeeper zk --source-digests=missing", "cannot read --source-digests"),
        ("import-zookeeper zk --source-cacert=missing", "cannot load --source-cacert"),
        ("import-zookeeper zk --source-key=a", "requires --source-cert"),
        ("service import --from=zookeeper zk --services-path=a", "invalid --services-path"),
        ("service import --from=zookeeper zk --source-token=secret", "does not support tokens"),
        ("service import --clean --dubbo-path=/a", "requires --from zookeeper"),
    ],
)
def test_invalid_arguments(command: str, message: str) -> None:
    result = CliRunner().invoke(cli, command.replace("zk", "127.0.0.1").split())
    assert result.exit_code == 128 and message in result.output and "secret" not in result.output


@on_loop
async def test_a_session_that_does_not_close_is_abandoned(monkeypatch):
    monkeypatch.setattr("kvstore.agent.importer.limits.ZOOKEEPER_CONNECT_S", 0.01)
    client, release = (
        ZooKeeperClient(parse_ensemble("a"), ZooKeeperCredentials()),
        threading.Event(),
    )
    kazoo = client._kazoo = Mock(stop=lambda: release.wait(30))
    await client.close()
    assert not kazoo.close.called
    release.set()
