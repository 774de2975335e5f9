"""`kvstore service import` mirrors Consul and Eureka instances until they have migrated."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from kvstore.agent.importer.http_client import SourceClient, SourceCredentials
from kvstore.agent.importer.importer import Importer, apply_changes
from kvstore.agent.importer.plan import ImportPlan, InstanceChange
from kvstore.client import AsyncClient, users
from kvstore.client.registry import Health, Instance, Selection, Status
from kvstore.extensions.eureka.importer import EurekaSource
from kvstore.model.names import InstanceName, instance_key
from kvstore.server.daemon import READY_LINE
from tests.support.builds import environment
from tests.support.consul.other_registries import FakeConsul, FakeEureka
from tests.support.event_loops import in_real_time
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until_async

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

ALL = Selection(health=Health.ALL)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("import"), size=1) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def no_system_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading them takes most of a command's CPU time, and no server here needs them."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


def command(cluster: Cluster, *words: str) -> list[str]:
    start = [sys.executable, "-m", "kvstore.cli.main", "service", "import"]
    return [*start, f"--endpoints={cluster.endpoints}", *words]


async def run(cluster: Cluster, *words: str, code: int = 0, **variables: str) -> tuple[str, str]:
    """Runs a command asynchronously, so the fakes keep serving. Returns stdout and stderr."""
    process = await asyncio.create_subprocess_exec(
        *command(cluster, *words),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment(**variables),
    )
    out, err = await process.communicate()
    assert process.returncode == code, err.decode()
    return out.decode(), err.decode()


@asynccontextmanager
async def following(cluster: Cluster, *words: str) -> AsyncIterator[Any]:
    """Runs the command with `--follow` for the duration of the block."""
    process = await asyncio.create_subprocess_exec(
        *command(cluster, "--follow", *words),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment(),
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def found(client: AsyncClient, service: str) -> list[Instance]:
    return list(await client.registry.get_instances(service, selection=ALL))


async def statuses(client: AsyncClient, service: str) -> list[Status]:
    return [each.status for each in await found(client, service)]


@in_real_time("starts processes")
async def test_a_team_imports_into_its_namespace(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        async with FakeConsul("secret").running() as consul, AsyncClient(cluster.endpoints) as here:
            await consul.register("web-1", "web")
            source = ("--from=consul", consul.url, "--source-token=secret")
            _, err = await run(cluster, *source, "-n", "pay", code=1)
            assert "there is no namespace 'pay'" in err
            await here.registry.create_namespace("pay")
            await here.call(users.role_grant_namespace("pay", "pay", write=True))
            for name in ("root", "pay"):
                await here.call(users.user_add(name, None))
                await here.call(users.user_grant_role(name, name))
            token = await here.call(users.token_create("pay"))
            await here.call(users.auth_enable())
            variables = {"KVSTORE_TOKEN": token, "KVSTORE_NAMESPACE": "pay"}
            async with AsyncClient(cluster.endpoints, token=token) as team:
                await run(cluster, *source, code=0, **variables)
                assert len(await team.registry.get_instances("web", namespace="pay")) == 1
                await run(cluster, "--clean", code=0, **variables)
                assert not await team.registry.get_instances("web", namespace="pay")


@in_real_time("starts processes")
async def test_one_time_import_from_consul(cluster: Cluster) -> None:
    async with FakeConsul("secret").running() as consul, AsyncClient(cluster.endpoints) as here:
        await consul.register("web-1", "web", Tags=["v1"], Meta={"zone": "a"})
        await consul.register("web-2", "web", node="10.0.0.2", status="critical")
        await consul.register("portless", "Web App", Port=0)
        await consul.register("odd", "odd", Address="no address")
        source = ("--from=consul", consul.url)
        out, err = await run(cluster, *source, "--dry-run", CONSUL_HTTP_TOKEN="secret")
        assert "copied" in out and not await found(here, "web")
        assert err == "dry run, no changes made: 3 copied, 1 left out\n"

        out, err = await run(cluster, *source, "-w", "json", CONSUL_HTTP_TOKEN="secret")
        lines = sorted(map(json.loads, out.splitlines()), key=lambda line: line["name"])
        assert [(line["what"], line["name"], line["text"][:24]) for line in lines] == [
            ("left out", "odd/10.0.0.1:odd", "address 'no address' is "),
            ("copied", "web-app/10.0.0.1:portless", "UP  10.0.0.1"),
            ("copied", "web/10.0.0.1:web-1", "UP  10.0.0.1:8080"),
            ("copied", "web/10.0.0.2:web-2", "DOWN  10.0.0.2:8080"),
        ]
        assert err == "3 copied, 1 left out\n"
        one, two = sorted(await found(here, "web"), key=lambda each: each.id)
        assert (one.tags, one.zone, one.ttl_s, one.lease) == (("v1",), "a", 0, 0)
        assert (one.status, two.status) == (Status.UP, Status.DOWN)
        revision = (await here.range("x")).header.revision

        _, err = await run(cluster, *source, CONSUL_HTTP_TOKEN="secret")
        assert err == "1 left out, 3 unchanged\n"
        # Without a token Consul returns an empty catalog, which must not remove anything.
        _, err = await run(cluster, *source)
        assert err == "3 kept\n"
        _, err = await run(cluster, *source, CONSUL_HTTP_TOKEN="wrong", code=2)
        assert "ACL not found; provide a token" in err and "wrong" not in err
        assert (await here.range("x")).header.revision == revision

        _, err = await run(cluster, "--clean")
        assert err == "3 removed\n"
        assert not await found(here, "web")
        assert not [pair async for pair in here.scan("/kvstore/consul/")], "nor nodes or marks"


@in_real_time("starts processes")
async def test_consul_keys_are_copied_and_never_overwritten(cluster: Cluster) -> None:
    async with FakeConsul().running() as consul, AsyncClient(cluster.endpoints) as here:
        source = ("--from=consul", consul.url, "--keys")
        assert "keys: nothing\n" in (await run(cluster, *source))[1]
        consul.pairs = {"app/a": (b"1", 0), "app/ä b": (b"", 2**64 - 1), "app/c": (b"3", 7)}
        assert "keys: 3 copied\n" in (await run(cluster, *source))[1]
        assert "keys: 3 unchanged\n" in (await run(cluster, *source))[1]
        assert [pair.value async for pair in here.scan("/consul/kv/app/")] == [b"1", b"3", b""]
        note = await here.get("/kvstore/consul/notes/app/ä b")
        assert note is not None
        assert json.loads(note.value) == {"Flags": 2**64 - 1}

        await here.put("/consul/kv/app/a", "changed here")
        await here.put("/consul/kv/app/c", "3")  # this clears the flags
        out, err = await run(cluster, *source)
        assert [line.split()[:2] for line in out.splitlines()] == [
            ["differs", "app/a"],
            ["differs", "app/c"],
        ]
        assert "keys: 2 different, 1 unchanged\n" in err

        consul.pairs |= dict.fromkeys(("changed", "deleted", "deleted here"), (b"old", 1))
        consul.pairs |= dict.fromkeys(("here first", "equal"), (b"old", 0))
        await here.put("/consul/kv/here first", "mine")
        await here.put("/consul/kv/equal", "old")
        await run(cluster, *source)
        deleted = "deleted here", "here first", "equal"
        for key in deleted:
            await here.delete(f"/consul/kv/{key}")
        consul.pairs = {
            "changed": (b"new", 0),
            **dict.fromkeys(deleted, (b"new", 0)),
            "huge": (bytes(3 << 20), 0),
        }
        out, err = await run(cluster, *source, code=1)
        assert "rejected  huge" in out and "--accept=huge" in err
        assert {pair.key[11:]: pair.value async for pair in here.scan("/consul/kv/")} == {
            b"app/a": b"changed here",
            b"app/c": b"3",
            b"changed": b"new",
        }
        assert not [pair async for pair in here.scan("/kvstore/consul/notes/changed")]


@in_real_time("starts processes")
async def test_instances_do_not_wait_for_keys(cluster: Cluster) -> None:
    class SlowKeys(FakeConsul):
        async def _keys(self, request: Any) -> Any:
            await asyncio.Event().wait()

    async with SlowKeys().running() as consul, AsyncClient(cluster.endpoints) as here:
        await consul.register("slow-1", "slow")
        async with following(cluster, "--from=consul", consul.url, "--keys") as process:
            await until_async(lambda: found(here, "slow"), "the copy")
            await consul.deregister("slow-1")

            async def is_removed() -> bool:
                return not await found(here, "slow")

            await until_async(is_removed, "the removal")
            process.send_signal(signal.SIGINT)
            _, err = await process.communicate()
        assert process.returncode == 1 and b"not all keys have been copied" in err
        assert b"migration complete" not in err


@in_real_time("starts processes")
@pytest.mark.parametrize(
    ("token", "message"), [("secret", b"1 instances were left out"), ("x", b"has not been read")]
)
async def test_an_incomplete_migration_is_reported(cluster: Cluster, token, message) -> None:
    async with FakeConsul("secret").running() as consul:
        await consul.register("odd", "odd", Address="no address")
        source = ("--from=consul", consul.url, f"--source-token={token}")
        async with following(cluster, *source) as process:
            assert await (process.stdout if token == "secret" else process.stderr).readline()
            process.send_signal(signal.SIGINT)
            _, err = await process.communicate()
        assert message in err and b"migration complete" not in err


@in_real_time("starts processes")
async def test_consul_is_synced_until_an_application_has_migrated(cluster: Cluster) -> None:
    async with FakeConsul().running() as consul, AsyncClient(cluster.endpoints) as here:
        for number in (1, 2, 3):
            await consul.register(f"pay-{number}", "pay", node=f"10.0.0.{number}")
        async with following(cluster, "--from=consul", consul.url) as process:
            await until_async(lambda: found(here, "pay"), "copies")
            await consul.find("pay-1", "critical")

            async def is_down() -> bool:
                return Status.DOWN in await statuses(here, "pay")

            await until_async(is_down, "the status change is imported")
            await consul.deregister("pay-1")

            async def is_gone() -> bool:
                return len(await found(here, "pay")) == 2

            await until_async(is_gone, "the removal is imported")

            # The second application registers here with the same ID, the third with a different
            # one.
            two = next(each for each in await found(here, "pay") if "pay-2" in each.id)
            own = await here.registry.register(
                "pay", id=two.id, address=two.address, port=8080, ttl=30
            )
            other = await here.registry.register("pay", id="x", address="10.0.0.3", port=8080)

            async def has_moved() -> bool:
                return {each.id for each in await found(here, "pay")} == {two.id, "x"}

            await until_async(has_moved, "the imported copy of the third is removed")
            consul.unavailable = True
            await consul.find("pay-2", "critical")
            remark = (await process.stderr.readline()).decode()
            assert "returned status 500" in remark
            assert "No cluster leader; keeping all imported instances" in remark
            process.send_signal(signal.SIGINT)
            _, err = await process.communicate()
            assert process.returncode == 0
            assert "no imported instances remain" in err.decode()
        assert set(await statuses(here, "pay")) == {Status.UP}
        await own.close()
        await other.close()


@in_real_time("starts processes")
async def test_importer_spares_an_instance_that_has_changed(cluster: Cluster) -> None:
    name = InstanceName("default", "changed", "a")
    async with AsyncClient(cluster.endpoints) as here:
        seen, current = [
            (await here.put(instance_key(name), "{}")).header.revision for _ in range(2)
        ]
        outdated = InstanceChange(name, seen, None)
        assert await apply_changes(here, [outdated]) == [outdated]
        assert await apply_changes(here, [InstanceChange(name, current, None)]) == []


@in_real_time("starts processes")
async def test_eureka_sync_survives_a_eureka_restart(cluster: Cluster) -> None:
    plans: list[ImportPlan] = []
    async with (
        FakeEureka("me:secret").running() as eureka,
        AsyncClient(cluster.endpoints) as here,
    ):
        eureka.register("10.0.0.1:shop:1", "SHOP", port=1)
        eureka.register("10.0.0.1:shop:2", "SHOP", port=2)
        poller = SourceClient(f"{eureka.url}/eureka", SourceCredentials(user="me:secret"))
        now = [0.0]
        source = EurekaSource(poller, lambda: now[0], interval_s=0.01)
        importer = Importer(here, "eureka", lambda: 0)
        task = asyncio.create_task(importer.sync(source, plans.append, pytest.fail))
        try:
            await until_async(lambda: found(here, "shop"), "copies")
            eureka.register("10.0.0.1:shop:1", "SHOP", status="OUT_OF_SERVICE", port=1)

            async def is_out() -> bool:
                return Status.OUT_OF_SERVICE in await statuses(here, "shop")

            await until_async(is_out, "the status change is imported")
            eureka.remove("10.0.0.1:shop:1")

            async def is_gone() -> bool:
                return await statuses(here, "shop") == [Status.UP]

            await until_async(is_gone, "the removal is imported")
            eureka.restart()
            request_count = len(eureka.requests)

            async def was_polled() -> bool:
                return len(eureka.requests) > request_count + 6

            await until_async(was_polled, "the importer has polled the empty list")
            assert await statuses(here, "shop") == [Status.UP], (
                "instances get a grace period to re-register"
            )
            now[0] = 100.0

            async def is_empty() -> bool:
                return not await found(here, "shop")

            await until_async(is_empty, "the instance is removed after the grace period")
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            await poller.close()
        _, err = await run(cluster, "--from=eureka", eureka.url.replace("//", "//me:no@"), code=2)
        assert "status 401" in err and "me:no" not in err


@in_real_time("starts processes")
async def test_import_from_kvstore_consul_and_eureka_apis(tmp_path: Path) -> None:
    """These APIs behave like the real servers, so this covers a complete migration."""
    old_consul, new_consul, old_eureka = free_ports(3)
    old = make_cluster(
        tmp_path / "old",
        extra=(
            f"--listen-consul=127.0.0.1:{old_consul}",
            f"--listen-eureka=127.0.0.1:{old_eureka}",
        ),
    )
    new = make_cluster(tmp_path / "new", extra=(f"--listen-consul=127.0.0.1:{new_consul}",))
    body = {"ID": "w1", "Name": "Web_App", "Port": 80, "Tags": ["a b"], "Check": {"TTL": "30s"}}

    async def migrate() -> None:
        async with aiohttp.ClientSession() as http, AsyncClient(new.endpoints) as here:

            async def register(port: int) -> None:
                url = f"http://127.0.0.1:{port}/v1/agent"
                async with http.put(f"{url}/service/register", json=body) as response:
                    assert response.status == 200, await response.text()
                async with http.put(f"{url}/check/pass/service:w1") as response:
                    assert response.status == 200, await response.text()

            async def passing_ids(port: int) -> Any:
                url = f"http://127.0.0.1:{port}/v1/health/service/Web_App?passing"
                async with http.get(url) as response:
                    return [each["Service"]["ID"] for each in await response.json()]

            await register(old_consul)
            source = ("--from=consul", f"127.0.0.1:{old_consul}")
            async with following(new, *source) as process:
                await until_async(lambda: found(here, "web-app"), "the copy")
                assert await passing_ids(old_consul) == await passing_ids(new_consul) == ["w1"]
                (copy,) = await found(here, "web-app")
                await register(new_consul)
                (own,) = await found(here, "web-app")
                assert (own.id, own.ttl_s, copy.ttl_s) == (copy.id, 30, 0)
                process.send_signal(signal.SIGTERM)
                _, err = await process.communicate()
                assert b"no imported instances remain" in err
            source = ("--from=eureka", f"127.0.0.1:{old_eureka}")
            out, _ = await run(new, *source)
            assert out.startswith("moved "), "the instance is recognized through either API"

    with old, new:
        for each in (*old.servers, *new.servers):
            # The Consul and Eureka listeners open shortly after the member is healthy.
            await until_async(lambda each=each: READY_LINE in each.log(), "all listeners are open")
        await migrate()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "no source specified"),
        (("--from=consul",), "--from and URL"),
        (("--from=consul", "ftp://me:secret@h"), "invalid URL"),
        (("--from=eureka", "h", "--keys"), "--keys requires"),
        (("--from=eureka", "h", "--follow", "--dry-run"), "cannot be combined with --follow"),
        (("--clean", "--follow"), "--clean cannot be combined"),
    ],
)
@in_real_time("starts processes")
async def test_invalid_arguments_are_rejected(
    cluster: Cluster, words: tuple[str, ...], message: str
) -> None:
    _, err = await run(cluster, *words, code=128)
    assert message in err
    assert "secret" not in err


def test_a_tree_import_names_the_flag_that_the_member_lacks(
    cluster: Cluster, tmp_path: Path
) -> None:
    hosts = f"127.0.0.1:{free_ports(1)[0]}"
    with make_cluster(tmp_path, extra=[f"--listen-zookeeper={hosts}"]):
        words = ["import-zookeeper", hosts, f"--endpoints={cluster.endpoints}"]
        done = subprocess.run(
            [sys.executable, "-m", "kvstore.cli.main", *words],
            capture_output=True,
            text=True,
            env=environment(),
        )
    assert done.returncode != 0
    assert "members that run with --listen-zookeeper" in done.stderr
