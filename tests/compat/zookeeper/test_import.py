"""Instances and trees are imported from a real ZooKeeper."""

from __future__ import annotations

import json
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote_plus

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.serialization import Create2
from kazoo.security import OPEN_ACL_UNSAFE, make_acl, make_digest_acl

from kvstore.client import Client
from kvstore.client.registry import Health, Selection
from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.third_party import started
from tests.support.time_limits import until
from tests.support.zookeeper.apps import kazoo
from tests.support.zookeeper.real import SMALL_JVM, Ensemble, four_letter_command, real_zookeeper
from tests.support.zookeeper.security import PASSWORDS, SUPER_CREDENTIAL, Security

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

CLI = (sys.executable, "-m", "kvstore.cli.main")
DIGESTS = ("ann:sécret", "bob:with:colon")


class Member(NamedTuple):
    endpoints: str
    hosts: str

    def run(self, *words: str, code: int = 0, **variables: str) -> tuple[dict[str, str], str]:
        """Returns the outcome for each name, and standard error."""
        command = [*CLI, *words, f"--endpoints={self.endpoints}", "-w", "json"]
        done = subprocess.run(command, capture_output=True, text=True, env=environment(**variables))
        assert done.returncode == code, done.stderr
        lines = map(json.loads, done.stdout.splitlines())
        return {line["name"]: line["what"] for line in lines}, done.stderr

    def instances(self, service: str) -> dict[str, Any]:
        with Client(self.endpoints) as client:
            found = client.registry.get_instances(service, selection=Selection(health=Health.ALL))
        return {each.id: each for each in found}


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ensemble]:
    sasl = "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
    settings = {"tickTime": 200, "authProvider.1": sasl}
    with real_zookeeper(tmp_path_factory.mktemp("zookeeper"), settings=settings) as real:
        yield real


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    hosts = f"127.0.0.1:{free_ports(1)[0]}"
    with make_cluster(tmp_path, extra=[f"--listen-zookeeper={hosts}"]) as cluster:
        yield Member(cluster.endpoints, hosts)


@contextmanager
def connected(hosts: str) -> Iterator[Any]:
    client = KazooClient(hosts, auth_data=[("digest", each) for each in DIGESTS])
    client.start()
    try:
        yield client
    finally:
        client.stop()
        client.close()


def create_expiring(client: Any, path: str, ttl_ms: int = 0) -> None:
    """Creates a container or a TTL node, for which kazoo has no method."""

    class Request(Create2):  # type: ignore[misc]
        type = 21 if ttl_ms else 19

        def serialize(self) -> bytes:
            return bytes(super().serialize()) + (struct.pack("!q", ttl_ms) if ttl_ms else b"")

    result = client.handler.async_result()
    client._call(Request(path, b"", OPEN_ACL_UNSAFE, 5 if ttl_ms else 4), result)
    result.get()


def dump(client: Any, path: str) -> dict[str, object]:
    """Returns what a copy preserves of each node. Zxids belong to one cluster."""
    data, stat = client.get(path)
    kept = stat._replace(czxid=0, mzxid=0, pzxid=0)
    nodes: dict[str, object] = {path: (data, client.get_acls(path)[0], kept)}
    for name in client.get_children(path):
        nodes |= dump(client, f"{path}/{name}")
    return nodes


def curator(name: str, id_: str, port: int) -> bytes:
    return json.dumps({"name": name, "id": id_, "address": "10.0.0.1", "port": port}).encode()


def test_copy_equals_the_source(ensemble: Ensemble, member: Member, tmp_path: Path) -> None:
    digests = tmp_path / "digests"
    digests.write_bytes(("\ufeff" + "\r\n".join(DIGESTS) + "\r\n").encode())
    ann, bob = (make_digest_acl(*each.split(":", 1), all=True) for each in DIGESTS)
    copy = ("import-zookeeper", f"{ensemble.hosts}/apps/one", f"--source-digests={digests}")
    with connected(ensemble.hosts) as source, connected(member.hosts) as here:
        source.create("/apps/one/queue", b"q", makepath=True)
        source.create("/apps/other")
        items = [source.create("/apps/one/queue/item-", b"x", sequence=True) for _ in range(300)]
        for item in items[::3]:
            source.delete(item)
        source.create("/apps/one/null", None)
        source.create("/apps/one/größe *", bytes(range(256)) * 4000)
        source.create("/apps/one/ann", b"1", [ann, make_acl("ip", "10.0.0.0/8", read=True)])
        source.create("/apps/one/ann/bob", b"2", [bob])
        source.set("/apps/one/ann", b"3")
        source.set_acls("/apps/one/null", [ann])
        source.create("/apps/one/read-only", acl=[make_acl("world", "anyone", read=True)])

        preview, errors = member.run(*copy, "--dry-run")
        assert errors == "dry run, no changes made: 208 copied\n" and not here.exists("/apps")
        assert member.run(*copy) == (preview, "208 copied\n")
        assert dump(here, "/apps/one") == dump(source, "/apps/one")
        assert here.get_children("/apps") == ["one"]
        assert member.run(*copy) == ({}, "208 unchanged\n")

        source.delete(source.create("/apps/one/queue/item-", sequence=True))
        source.delete(items[1])
        here.set("/apps/one/ann", b"changed here")
        outcomes, errors = member.run(*copy, code=1)
        assert outcomes == {
            "/apps/one/queue": "updated",
            items[1]: "extra",
            "/apps/one/ann": "differs",
        }
        assert "--overwrite" in errors and here.get("/apps/one/ann")[0] == b"changed here"
        here.delete(items[1])
        assert member.run(*copy, "--overwrite")[0] == {"/apps/one/ann": "replaced"}
        assert here.exists("/apps/one/ann").version == 3
        for _ in range(3):
            source.set("/apps/one/ann", b"3")
        assert member.run(*copy)[0] == {"/apps/one/ann": "updated"}
        assert dump(here, "/apps/one") == dump(source, "/apps/one")
        for parent in ("/apps", "/apps/one", "/apps/one/queue", "/apps/one/ann"):
            names = [each.create(f"{parent}/n-", sequence=True) for each in (source, here)]
            assert names[0] == names[1]
        source.delete("/apps", recursive=True)


def test_nodes_that_cannot_be_copied_are_reported(ensemble: Ensemble, member: Member) -> None:
    ann = make_digest_acl("ann", "sécret", all=True)
    with connected(ensemble.hosts) as source, connected(member.hosts) as here:
        source.create("/private", acl=[ann])
        source.create("/masked", acl=[ann, make_acl("world", "anyone", read=True)])
        source.create("/masked/child")
        source.create("/sasl", acl=[*OPEN_ACL_UNSAFE, make_acl("sasl", "ann", all=True)])
        source.create("/sasl/child")
        source.create("/ephemeral", ephemeral=True)
        source.create("/cache/a", makepath=True)
        copy = ("import-zookeeper", ensemble.hosts, "--exclude=/cach?")
        outcomes, errors = member.run(*copy, "--exclude=/typo", code=1)
        assert outcomes == {
            "/": "updated",
            "/private": "denied",
            "/masked": "denied",
            "/sasl": "copied",
            "/sasl/child": "copied",
            "/ephemeral": "skipped",
            "/cache": "excluded",
        }
        assert "/typo matched no node" in errors and here.get_children("/") == ["sasl", "zookeeper"]
        outcomes, _ = member.run(*copy, KVSTORE_SOURCE_USER=DIGESTS[0])
        assert sorted(here.get_children("/")) == ["masked", "private", "sasl", "zookeeper"]
        assert dump(here, "/masked") == dump(source, "/masked")
        assert here.create("/n-", sequence=True) == source.create("/n-", sequence=True)
    _, errors = member.run("import-zookeeper", f"{ensemble.hosts}/typo", code=2)
    assert "/typo does not exist" in errors


def test_containers_and_ttl_nodes(ensemble: Ensemble, member: Member) -> None:
    with connected(ensemble.hosts) as source, connected(member.hosts) as here:
        source.create("/kinds")
        for name in ("lock", "unnamed"):
            create_expiring(source, f"/kinds/{name}")
            source.create(f"/kinds/{name}/child")
        create_expiring(source, "/kinds/ttl", 3_600_000)
        # This is why the user has to name them.
        assert {source.exists(f"/kinds/{name}").ephemeralOwner for name in ("lock", "ttl")} == {0}
        copy = ("import-zookeeper", f"{ensemble.hosts}/kinds", "--container=/kinds/l*")
        assert member.run(*copy, "--ttl=/kinds/ttl=1h")[1] == "6 copied\n"
        assert member.run(*copy, "--ttl=/kinds/ttl=1h")[1] == "6 unchanged\n"
        assert dump(here, "/kinds") == dump(source, "/kinds")
        assert member.run(*copy, "--ttl=/kinds/ttl=1ms")[0] == {"/kinds/ttl": "updated"}
        here.delete("/kinds/unnamed/child")
        here.delete("/kinds/lock/child")
        until(lambda: here.get_children("/kinds") == ["unnamed"], "both expire", timeout_s=90)


def test_instances_are_imported_once(ensemble: Ensemble, member: Member) -> None:
    url = quote_plus("dubbo://10.0.0.2:20880/org.demo.Greeter?application=demo&token=hidden")
    command = ("service", "import", "--from=zookeeper", f"{ensemble.hosts}/once")
    with connected(ensemble.hosts) as source:
        source.create("/once/services/web/a", curator("web", "a", 80), makepath=True)
        source.create("/once/services/web/b", curator("web", "b", 81))
        source.create("/once/services/web/odd", b"not JSON")
        source.create(f"/once/dubbo/org.demo.Greeter/providers/{url}", makepath=True)
        source.create("/once/dubbo/org.demo.Greeter/providers/hidden")
        source.create("/once/dubbo/config")
        assert member.run(*command, "--dry-run")[1].endswith("made: 3 copied, 2 left out\n")
        outcomes, _ = member.run(*command)
        assert sorted(member.instances("web")) == ["a", "b"] and "hidden" not in str(outcomes)
        assert [each.port for each in member.instances("demo").values()] == [20880]

        source.set_acls("/once/services/web/b", [make_digest_acl("ann", "sécret", all=True)])
        assert member.run(*command)[0]["web/b"] == "kept"
        assert member.run(*command, "--services-path=/x", "--dubbo-path=/y")[1] == "nothing\n"
        source.delete("/once/services/web/a")
        assert member.run(*command, KVSTORE_SOURCE_USER=DIGESTS[0])[0]["web/a"] == "removed"
        assert member.run(*command, "--clean")[1] == "2 removed\n"


def test_following_survives_an_expired_session(
    ensemble: Ensemble, member: Member, tmp_path: Path
) -> None:
    command = [*CLI, "service", "import", "--from=zookeeper", f"{ensemble.hosts}/follow"]
    command += ["--follow", f"--endpoints={member.endpoints}"]
    log = tmp_path / "follow.log"

    def ports() -> dict[str, int]:
        return {id_: each.port for id_, each in member.instances("web").items()}

    with connected(ensemble.hosts) as source:
        source.create("/follow")
    with started(command, log) as importer:
        with connected(f"{ensemble.hosts}/follow") as application:
            application.create("/services/web/a", curator("web", "a", 80), makepath=True)
            application.create("/services/web/b", curator("web", "b", 81), ephemeral=True)
            until(lambda: ports() == {"a": 80, "b": 81})
            application.set("/services/web/a", curator("web", "a", 82))
            until(lambda: ports() == {"a": 82, "b": 81})
        until(lambda: ports() == {"a": 82})

        importer.send_signal(signal.SIGSTOP)
        until(lambda: "Sessions with" in (text := session_dump(ensemble)) and "\t0x" not in text)
        importer.send_signal(signal.SIGCONT)
        with connected(f"{ensemble.hosts}/follow") as application:
            application.create("/services/web/c", curator("web", "c", 83))
        until(lambda: ports() == {"a": 82, "c": 83})

        ensemble.processes[0].send_signal(signal.SIGSTOP)
        try:
            until(lambda: "keeping all imported instances" in log.read_text(), timeout_s=30)
            assert ports() == {"a": 82, "c": 83}
        finally:
            ensemble.processes[0].send_signal(signal.SIGCONT)
        until(lambda: "reachable again" in log.read_text(), timeout_s=30)
        assert "removed   web/a" not in log.read_text()

        with connected(member.hosts) as moved:
            for id_, port in (("a", 82), ("new", 83)):
                data = curator("web", id_, port)
                moved.create(f"/services/web/{id_}", data, ephemeral=True, makepath=True)
            until(lambda: "new" in ports() and "imported" not in str(member.instances("web")["a"]))
            with connected(f"{ensemble.hosts}/follow") as application:
                application.delete("/services/web/a")  # which must not remove the moved instance
            until(lambda: "moved     web/c" in log.read_text())
            until(lambda: ports() == {"a": 82, "new": 83})
            importer.send_signal(signal.SIGINT)
            assert importer.wait(30) == 0 and "migration complete" in log.read_text()


def session_dump(ensemble: Ensemble) -> str:
    return four_letter_command(ensemble.ports[0], "dump")


def test_secured_and_large_nodes(tmp_path: Path) -> None:
    security = Security(tmp_path / "security")
    security.jaas.write_text(security.jaas.read_text("utf-8").replace("zoë", "zoe"), "utf-8")
    passwords = PASSWORDS | {"zoe": PASSWORDS["zoë"]}
    source_tls, port, tls_port = free_ports(3)
    settings = {
        "authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "secureClientPortAddress": "127.0.0.1",
        "secureClientPort": source_tls,
    }
    options = [*SMALL_JVM, *security.server_options(), "-Djute.maxbuffer=9000000"]
    limits = ["--zookeeper-max-request-bytes=4000000", "--max-request-bytes=5000000"]
    operator = [("digest", SUPER_CREDENTIAL)]
    ann = security.authority.issue("ann")
    with (
        real_zookeeper(tmp_path, settings=settings, jvm_options=options) as real,
        make_cluster(tmp_path, extra=[*security.flags(port, tls_port), *limits]) as cluster,
        kazoo(real.hosts, auth_data=operator) as source,
        kazoo(f"127.0.0.1:{port}", auth_data=operator) as here,
    ):
        member = Member(cluster.endpoints, "")
        owners = {"/s/zoe": ("sasl", "zoe"), "/s/cert": ("x509", "CN=ann")}
        owners |= {"/s/kafka": ("sasl", "kafka/host@REALM"), "/s/bob": ("sasl", "bob")}
        source.create("/s")
        for path, owner in owners.items():
            source.create(path, b"private", [make_acl(*owner, all=True)])
        denied = dict.fromkeys(owners, "denied")
        copy = ("import-zookeeper", f"{real.hosts}/s")
        assert member.run(*copy, code=1)[0] == denied | {"/s": "copied"}
        for path, (scheme, user) in owners.items():
            if scheme == "sasl":
                words = (*copy, "--source-sasl", f"--source-user={user}:{passwords[user]}")
            else:
                words = (copy[0], f"localhost:{source_tls}/s", f"--source-cert={ann.cert}")
                words += (f"--source-key={ann.key}", f"--source-cacert={security.authority.file}")
            assert member.run(*words, code=1)[0] == denied | {path: "copied"}
        _, errors = member.run(*copy, "--source-sasl", "--source-user=ann:mistyped", code=2)
        assert "rejected the credentials" in errors and "mistyped" not in errors

        for size in (3_900_000, 4_500_000, 8_000_000):
            source.create(f"/s/{size}", bytes(size))
        outcomes, _ = member.run(*copy, code=1, KVSTORE_SOURCE_USER=SUPER_CREDENTIAL)
        assert outcomes == {
            "/s": "updated",
            "/s/3900000": "copied",
            "/s/4500000": "rejected",
            "/s/8000000": "rejected",
        }
        source.delete("/s/4500000")
        source.delete("/s/8000000")
        # The list of these children exceeds the default jute.maxbuffer.
        for result in [source.create_async(f"/s/{n:01000}") for n in range(1500)]:
            result.get()
        member.run(*copy, "--raise-revision", KVSTORE_SOURCE_USER=SUPER_CREDENTIAL)
        assert dump(here, "/s") == dump(source, "/s")
        assert here.exists(f"/s/{0:01000}").czxid > source.last_zxid


def test_preflight_of_an_unusual_ensemble(tmp_path: Path, member: Member) -> None:
    options = [*SMALL_JVM, "-Dzookeeper.skipACL=yes"]
    settings = {"maxSessionTimeout": 120_000, "4lw.commands.whitelist": "srvr"}
    ann = make_digest_acl("ann", "sécret", all=True)
    with (
        real_zookeeper(tmp_path, settings=settings, jvm_options=options) as real,
        connected(real.hosts) as source,
        connected(member.hosts) as here,
    ):
        source.create("/open")
        source.create("/private", acl=[ann])
        source.create("/readable", acl=[ann, make_acl("world", "anyone", read=True)])
        source.create("/zookeeper/quota/open")
        for path in ("/private", "/readable"):
            copy = ("import-zookeeper", real.hosts + path)
            outcomes, errors = member.run(*copy, code=1)
            assert outcomes == {path: "left out"} and not here.exists(path)
            assert member.run(*copy, f"--accept={path}")[0] == {path: "copied"}
        assert "--zookeeper-max-session-timeout=120s" in errors and "quotas in /open" in errors
        assert member.run("import-zookeeper", f"{real.hosts}/open")[0] == {"/open": "copied"}
        _, errors = member.run("service", "import", "--from=zookeeper", real.hosts, "--dry-run")
        assert "maxSessionTimeout is 120s" in errors


def test_no_owner_is_locked_out(tmp_path: Path, member: Member) -> None:
    options = [*SMALL_JVM, "-Dzookeeper.DigestAuthenticationProvider.digestAlg=SHA-256"]
    settings = {"authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"}
    readable = make_acl("world", "anyone", read=True)
    with (
        real_zookeeper(tmp_path, settings=settings, jvm_options=options) as real,
        connected(real.hosts) as source,
    ):
        source.create("/a/digest", acl=OPEN_ACL_UNSAFE, makepath=True)
        source.create("/a/digest/child")
        source.set_acls("/a/digest", [make_acl("auth", "", all=True)])
        source.create("/a/sasl", acl=[readable, make_acl("sasl", "ann", all=True)])
        copy, user = ("import-zookeeper", f"{real.hosts}/a"), {"KVSTORE_SOURCE_USER": DIGESTS[0]}
        outcomes, _ = member.run(*copy, code=1, **user)
        assert outcomes == {"/a": "copied", "/a/digest": "left out", "/a/sasl": "left out"}
        assert list(member.run(*copy, "--accept=/a/*", **user)[0].values()) == ["copied"] * 3


def test_ensemble_that_requires_a_login(tmp_path: Path, member: Member) -> None:
    settings = {"enforce.auth.enabled": "true", "enforce.auth.schemes": "digest"}
    settings["maxSessionTimeout"] = "90000"
    with real_zookeeper(tmp_path, settings=settings) as real, connected(real.hosts) as source:
        source.create("/a", acl=[make_digest_acl("ann", "sécret", all=True)])
        copy = ("import-zookeeper", f"{real.hosts}/a")
        outcomes, errors = member.run(*copy, KVSTORE_SOURCE_USER=DIGESTS[0])
        assert outcomes == {"/a": "copied"}
        assert "skipACL" in errors and "maxSessionTimeout is 90s" in errors
