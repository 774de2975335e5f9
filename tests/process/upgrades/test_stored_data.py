"""Data written by earlier versions opens completely, accepts writes, and opens again."""

from __future__ import annotations

import base64
import http.client
import json
import lzma
import os
import re
import shutil
import ssl
import subprocess
import sys
import tarfile
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
from kazoo.exceptions import NoAuthError

from kvstore.client import Client
from kvstore.client.registry import Status
from kvstore.pb import rpc_pb2
from kvstore.store.storage.check import check_data_dir
from tests.stored import make
from tests.stored.contents import read, start
from tests.support import commits
from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.consul.hashicorp import http_json
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import READY, Cluster, make_cluster
from tests.support.sparse_files import ZEROS
from tests.support.time_limits import until
from tests.support.zookeeper import frames
from tests.support.zookeeper.apps import kazoo
from tests.support.zookeeper.raw import RawZooKeeper

pytestmark = [pytest.mark.integration, pytest.mark.process]

STORED = sorted((Path(__file__).parents[2] / "stored").glob("format-*/*.tar.xz"))
SECURED = Path(__file__).parents[2] / "stored/secured-631d81da.tar.gz"


def extract(packed: Path, directory: Path) -> None:
    """Extracts an archive in one pass and in small chunks, because its WAL has 64 MB."""
    with tarfile.open(packed) as archive:
        for member in archive:
            target = directory / member.name
            if member.isdir():
                target.mkdir(member.mode, exist_ok=True)
                continue
            target.touch(member.mode)
            with archive.extractfile(member) as source, target.open("wb") as file:
                while chunk := source.read(len(ZEROS)):
                    if chunk == ZEROS:
                        file.seek(len(chunk), os.SEEK_CUR)
                    else:
                        file.write(chunk)
                file.truncate()


def test_stored_fixtures_exist() -> None:
    assert {path.name for path in STORED} == {"killed.tar.xz", "stopped.tar.xz"}


@pytest.mark.parametrize("packed", STORED, ids=lambda path: f"{path.parent.name}-{path.name[:-7]}")
def test_stored_data_opens_and_accepts_writes(packed: Path, tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path)
    server = cluster.servers[0]
    server.data_dir.mkdir(mode=0o700)
    extract(packed, server.data_dir)
    assert check_data_dir(server.data_dir).clean
    expected = packed.with_name(packed.name.replace(".tar.xz", ".txt")).read_text()
    # Advertise the original peer URL but listen on a free port, which works for a single member.
    server.advertised_peer_port = int(expected.partition(", voter, http://127.0.0.1:")[2][:5])
    server.cluster = f"{server.name}={server.peer_url}"
    try:
        start(server)
        assert read(server.endpoint) == expected
        server.stop()
        start(server)
        assert read(server.endpoint) == expected, "after another start"

        with Client(server.endpoint) as client:
            before = int(expected.removeprefix("revision ").partition(",")[0])
            client.alarm_disarm()
            assert client.put("versions", "v6").header.revision == before + 1
            found = client.get("versions")
            assert found is not None
            assert (found.value, found.version) == (b"v6", 7)
            client.lease_revoke(0x101)
            assert not client.get_prefix("leased/").kvs
            client.registry.set_status("payment", "payment-2", reported=Status.UP)
            client.compact(before)
        written = read(server.endpoint)
        for end in (server.stop, server.kill):
            end()
            start(server)
            assert read(server.endpoint) == written
    finally:
        cluster.close()


@pytest.mark.parametrize(
    "directory", sorted({path.parent for path in STORED}), ids=lambda d: d.name
)
def test_stored_backup_and_a_current_backup_restore_completely(
    directory: Path, tmp_path: Path
) -> None:
    """The current backup is taken from the cluster restored from the stored one."""
    expected = without_members((directory / "stopped.txt").read_text())
    stored, current = tmp_path / "stored.db", tmp_path / "current.db"
    stored.write_bytes(lzma.decompress((directory / "backup.db.xz").read_bytes()))
    with restored(stored, tmp_path / "first") as cluster:
        assert without_members(read(cluster.endpoints)) == expected
        kvstore(f"--endpoints={cluster.endpoints}", "snapshot", "save", str(current))
    with restored(current, tmp_path / "second") as cluster:
        assert without_members(read(cluster.endpoints)) == expected
        where = f"--endpoints={cluster.endpoints}"
        latest = json.loads(kvstore(where, "get", "", "--prefix", "-w", "json"))

    # A new history loses nothing either.
    with restored(stored, tmp_path / "third", history="new") as cluster:
        query = f"--endpoints={cluster.endpoints}", "get", "", "--prefix", "-w", "json"
        revision = latest["header"]["revision"]
        found = json.loads(kvstore(*query, f"--rev={revision}"))
        assert found["header"]["revision"] > revision
        assert found["kvs"] == latest["kvs"] == json.loads(kvstore(*query))["kvs"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "commit", ["036e17f", "610a8519", "34926f14", "96ce8cac", "a012ac6f", "631d81da"]
)
def test_data_and_backups_of_later_commits(commit, tmp_path, tmp_path_factory):
    make.main(commit, tmp_path)
    for name in ("stopped", "killed"):
        test_stored_data_opens_and_accepts_writes(
            tmp_path / f"{name}.tar.xz", tmp_path_factory.mktemp(name)
        )
    test_stored_backup_and_a_current_backup_restore_completely(
        tmp_path, tmp_path_factory.mktemp("backup")
    )


def started_at(commit: str, directory: Path, *flags: str) -> Cluster:
    """Returns a single-member cluster that runs the code of a commit."""
    cluster = make_cluster(directory, extra=flags)
    cluster.servers[0].variables = {"PYTHONPATH": str(commits.require(commit, directory / "tree"))}
    return cluster


def upgrade_after_a_crash(cluster: Cluster) -> None:
    (server,) = cluster.servers
    server.kill()
    server.variables = {}
    server.start()


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["5ce21e8d", "96ce8cac", "a012ac6f", "631d81da"])
def test_users_of_earlier_commits(commit, tmp_path):
    """5ce21e8d is the first commit whose API stores users, in the format of 036e17f."""
    with started_at(commit, tmp_path) as cluster:
        run = partial(kvstore, f"--endpoints={cluster.endpoints}")
        for command in (
            "user add root:one",
            "user add app:two",
            "role add app",
            "role grant-permission app readwrite app/ --prefix",
            "user grant-role app app",
            "auth enable",
            "--user=app:two put app/key value",
        ):
            run(*command.split())
        upgrade_after_a_crash(cluster)
        assert run("--user=app:two", "get", "app/key").split() == ["app/key", "value"]
        assert "permission denied" in run("--user=app:two", "get", "other", code=1)
        assert "user name is empty" in run("get", "app/key", code=1)
        assert run("--user=root:one", "user", "list").split() == ["app", "root"]


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["f6c6a2be", "a012ac6f", "631d81da"])
def test_encrypted_backups_of_earlier_commits(commit, tmp_path):
    keys, backups = tmp_path / "keys", tmp_path / "backups"
    keys.touch(0o600)
    keys.write_bytes(base64.b64encode(os.urandom(32)))
    backups.mkdir()
    flag = f"--encryption-key-file={keys}"
    with started_at(commit, tmp_path) as cluster:
        (server,) = cluster.servers
        make.fill(server.endpoint)
        expected = without_members(read(server.endpoint))
        old = sys.executable, "-m", "kvstore.cli.main", f"--endpoints={server.endpoint}"
        subprocess.check_call(
            [*old, "snapshot", "save", f"{backups}/", flag],
            cwd=tmp_path / "tree",
            env={**os.environ, **server.variables},
        )
    assert {each.suffix for each in backups.iterdir()} == {".enc", ".json"}
    with restored(backups, tmp_path / "new", "--latest", flag) as new:
        assert without_members(read(new.endpoints)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["11453107", "a012ac6f", "631d81da"])
def test_consul_records_and_snapshots_of_earlier_commits(commit, tmp_path):
    (port,) = free_ports(1)

    def call(method, path, body=None):
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        with urlopen(
            Request(f"http://127.0.0.1:{port}/v1/{path}", data, method=method)
        ) as response:
            return response.read()

    def check(holder):
        (key,) = json.loads(call("GET", "kv/lock"))
        assert (key["Value"], key["Flags"], key.get("Session")) == ("dg==", 7, holder)
        (row,) = json.loads(call("GET", "query/nearest/execute?consistent"))["Nodes"]
        assert (row["Node"]["Address"], row["Service"]["Port"]) == ("10.0.0.1", 80)
        assert [each["Status"] for each in row["Checks"]] == ["warning"]

    flag = f"--listen-consul=127.0.0.1:{port}"
    with started_at(commit, tmp_path, flag) as cluster:
        until(lambda: READY in cluster.servers[0].log(), "all listeners are open")
        node = {"Node": "n", "Address": "10.0.0.1", "Check": {"Name": "disk", "Status": "warning"}}
        call("PUT", "catalog/register", {**node, "Service": {"Service": "web", "Port": 80}})
        call("POST", "query", {"Name": "nearest", "Service": {"Service": "web"}})
        session = json.loads(call("PUT", "session/create", {"TTL": "1h"}))["ID"]
        call("PUT", f"kv/lock?acquire={session}&flags=7", b"v")
        snapshot = call("GET", "snapshot")
        upgrade_after_a_crash(cluster)
        check(session)
        assert json.loads(call("PUT", f"session/renew/{session}"))[0]["TTL"] == "1h"
    with make_cluster(tmp_path / "new", extra=[flag]):
        call("PUT", "snapshot", snapshot)
        check(None)  # snapshots omit sessions


@pytest.mark.slow
def test_health_reserve_of_an_earlier_commit(tmp_path):
    with started_at("a012ac6f", tmp_path) as cluster, Client(cluster.endpoints) as client:
        (server,) = cluster.servers
        for name in ("old", "new"):
            client.registry.register(name, port=80, ttl=3600).release()
        with Rpc(server.endpoint) as rpc:
            full = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm=rpc_pb2.NOSPACE)
            rpc.call("Maintenance", "Alarm", full)
        client.registry.drain("old")
        expected = read(server.endpoint)
        server.kill()
        shutil.rmtree(server.data_dir / "member/db")  # so that the new code applies the entries
        server.variables = {}
        start(server)
        assert read(server.endpoint) == expected
        client.registry.drain("new")
        for name in ("old", "new"):
            assert not any(each.routable for each in client.registry.get_instances(name))


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["a012ac6f", "631d81da"])
def test_zookeeper_tree_of_earlier_commits(commit, tmp_path):
    (port,) = free_ports(1)

    def tree(client):
        names = client.call(frames.get_children("/app")).texts()
        replies = {name: client.call(frames.get_data(f"/app/{name}")) for name in names}
        return {name: it.error or (it.buffer(), it.stat()) for name, it in replies.items()}

    with started_at(commit, tmp_path, f"--listen-zookeeper=127.0.0.1:{port}") as cluster:
        until(lambda: READY in cluster.servers[0].log(), "all listeners are open")
        with RawZooKeeper(port) as old:
            for request in (
                frames.create("/app"),
                frames.create("/app/config", b"1"),
                frames.set_data("/app/config", b"2"),
                frames.create("/app/private", acl=[(31, "ip", "10.0.0.1")]),
                frames.create("/app/lock-", flags=frames.EPHEMERAL | frames.SEQUENTIAL),
            ):
                assert not old.call(request).error
            expected = tree(old)
            upgrade_after_a_crash(cluster)
        with RawZooKeeper(port, resume=old.session) as new:
            assert tree(new) == expected and expected["private"] == frames.NO_AUTH
            created = new.call(frames.create("/app/lock-", flags=frames.SEQUENTIAL))
            assert created.text() == "/app/lock-0000000003"


@pytest.mark.slow
@pytest.mark.parametrize("source", ["killed", "backup.db"])
def test_secured_data_of_version_1_0(source, tmp_path):
    """The sample has no password or token secret, so a certificate identifies root."""
    extract(SECURED, tmp_path)
    sample = tmp_path / "631d81da"
    if source == "killed":
        cluster = make_cluster(tmp_path)
        (server,) = cluster.servers
        (sample / source).rename(server.data_dir)
        server.advertised_peer_port = 41473
        server.cluster = f"{server.name}={server.peer_url}"
    else:
        cluster = restored(sample / source, tmp_path)
    authority, (plain, tls, zookeeper) = (
        CertificateAuthority(tmp_path / "certs", strict=True),
        free_ports(3),
    )
    own, root = authority.issue("server"), authority.issue("root")
    cluster.servers[0].extra = (
        f"--listen-consul=127.0.0.1:{plain},https://127.0.0.1:{tls}",
        *(f"--cert-file={own.cert}", f"--key-file={own.key}"),
        *(f"--trusted-ca-file={authority.file}", "--client-cert-auth"),
        *(f"--listen-zookeeper=127.0.0.1:{zookeeper}", "--zookeeper-user=root"),
        f"--zookeeper-jaas-file={sample / 'jaas.conf'}",
    )
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(root.cert, root.key)

    def as_root(path, body=None):
        with closing(http.client.HTTPSConnection("127.0.0.1", tls, context=context)) as connection:
            connection.request("PUT" if body else "GET", f"/v1/{path}", body and json.dumps(body))
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)

    def names(links):
        return [each["Name"] for each in links or ()]

    def consul_lines():
        for name, links in (
            ("web", {"Roles": [{"Name": "web-role"}]}),
            ("admin", {"Policies": [{"Name": "global-management"}]}),
            ("nobody", None),
        ):
            token = as_root("acl/token", links) if links else None
            headers = token and {"X-Consul-Token": token["SecretID"]}
            for key in ("web/a", "web/secret", "other/a"):
                status, rows = http_json(f"127.0.0.1:{plain}", f"kv/{key}", None, headers)
                yield f"{name} reads {key}: {rows[0]['Value'] if status == 200 else status}"
        for role in as_root("acl/roles"):
            yield f"roles {role['Name']} {role['Description']} {names(role['Policies'])}"
        for token in sorted(as_root("acl/tokens"), key=lambda each: each["Description"]):
            if description := token["Description"]:  # those created above have none
                links = names(token.get("Policies")) + names(token.get("Roles"))
                yield f"tokens None {description} {links}"
        yield f"rules {as_root('acl/policy/name/web')['Rules']!r}"

    def zookeeper_lines():
        with kazoo(f"127.0.0.1:{zookeeper}", ("kafka", "kafka-secret")) as client:
            acl = [(it.perms, *it.id) for it in client.get_acls("/brokers")[0]]
            yield f"kafka reads {client.get('/brokers')[0]} {acl}"
        with kazoo(f"127.0.0.1:{zookeeper}", ("other", "other-secret")) as client:
            with pytest.raises(NoAuthError):
                client.get("/brokers")
            yield "other is denied"

    with cluster:
        until(lambda: READY in cluster.servers[0].log(), "all listeners are open")
        run = partial(kvstore, f"--endpoints={cluster.endpoints}")
        assert "user name is empty" in run("get", "leased", code=1)
        lines = [*consul_lines(), *zookeeper_lines()]
        cluster.servers[0].stop()
        cluster.servers[0].extra += (f"--listen-client-urls=https://{cluster.endpoints}",)
        cluster.servers[0].start()
        identity = f"--cacert={authority.file}", f"--cert={root.cert}", f"--key={root.key}"
        leased = kvstore(f"--endpoints=https://{cluster.endpoints}", *identity, "get", "leased")
    assert [" ".join(leased.split()), *lines] == (sample / "expected.txt").read_text().splitlines()


def restored(backup: Path, directory: Path, *flags: str, history: str = "continued") -> Cluster:
    """Returns a single-member cluster restored from the backup."""
    if history == "continued":
        flags += ("--continue-history",)
    cluster = make_cluster(directory)
    (server,) = cluster.servers
    words = (f"--name={server.name}", f"--data-dir={server.data_dir}")
    words += (f"--initial-cluster={server.cluster}",)
    words += (f"--initial-advertise-peer-urls={server.peer_url}",)
    kvstore("snapshot", "restore", str(backup), *words, *flags)
    return cluster


def without_members(text: str) -> str:
    """Removes the lines that a restore changes: cluster ID, members and alarms."""
    return re.sub(r"^(cluster|member|alarm) .*\n", "", text, flags=re.M)
