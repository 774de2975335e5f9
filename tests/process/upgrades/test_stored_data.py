"""Data written by earlier versions opens completely, accepts writes, and opens again."""

from __future__ import annotations

import ast
import http.client
import json
import os
import re
import ssl
import tarfile
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from kazoo.exceptions import NoAuthError

from kvstore.client import Client
from kvstore.client.registry import Status
from kvstore.store.storage.check import check_data_dir
from tests.stored import DIRECTORY
from tests.stored.contents import consul_call, read, start, znodes
from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.consul.hashicorp import http_json
from tests.support.ports import free_ports
from tests.support.servers import READY, Cluster, make_cluster
from tests.support.sparse_files import ZEROS
from tests.support.time_limits import until
from tests.support.zookeeper import frames
from tests.support.zookeeper.apps import kazoo
from tests.support.zookeeper.raw import RawZooKeeper

pytestmark = [pytest.mark.integration, pytest.mark.process]


def samples(kind: str, quick: str = "") -> pytest.MarkDecorator:
    """Runs a test with each sample of a kind. All but that of the commit `quick` are slow."""
    paths = sorted(DIRECTORY.glob(f"{kind}-*.tar.*"))
    assert paths, f"there is no sample of the kind {kind!r}"
    commits = [path.name.removeprefix(f"{kind}-").partition(".")[0] for path in paths]
    cases = [
        pytest.param(path, id=commit, marks=() if commit == quick else pytest.mark.slow)
        for path, commit in zip(paths, commits, strict=True)
    ]
    return pytest.mark.parametrize("sample", cases, indirect=True)


@pytest.fixture
def sample(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The directory with the files of a sample."""
    directory = tmp_path / "sample"
    directory.mkdir()
    extract(request.param, directory)
    return directory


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


def member_with(data_dir: Path, *flags: str, peer_port: int = 0) -> Cluster:
    """Returns a single-member cluster that takes over a sample's data directory."""
    cluster = make_cluster(data_dir.with_suffix(".cluster"), extra=flags)
    (server,) = cluster.servers
    server.directory.mkdir()
    # Advertise the original peer URL but listen on a free port, which works for a single member.
    server.advertised_peer_port = peer_port or int(data_dir.with_name("peer-port.txt").read_text())
    server.cluster = f"{server.name}={server.peer_url}"
    data_dir.rename(server.data_dir)
    return cluster


def wait_for_listeners(cluster: Cluster) -> None:
    until(lambda: READY in cluster.servers[0].log(), "all listeners are open")


@samples("keys", quick="d7415cc")
@pytest.mark.parametrize("state", ["stopped", "killed"])
def test_stored_data_opens_and_accepts_writes(sample: Path, state: str) -> None:
    cluster = member_with(sample / state)
    (server,) = cluster.servers
    assert check_data_dir(server.data_dir).clean
    expected = (sample / f"{state}.txt").read_text()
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


@samples("keys", quick="d7415cc")
def test_stored_backup_and_a_current_backup_restore_completely(
    sample: Path, tmp_path: Path
) -> None:
    """The current backup is taken from the cluster restored from the stored one."""
    expected = without_members((sample / "stopped.txt").read_text())
    stored, current = sample / "backup.db", tmp_path / "current.db"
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


@samples("users")
def test_users(sample: Path) -> None:
    """5ce21e8d is the first commit whose API stores users, in the format of 036e17f."""
    with member_with(sample / "killed") as cluster:
        run = partial(kvstore, f"--endpoints={cluster.endpoints}")
        assert run("--user=app:two", "get", "app/key").split() == ["app/key", "value"]
        assert "permission denied" in run("--user=app:two", "get", "other", code=1)
        assert "user name is empty" in run("get", "app/key", code=1)
        assert run("--user=root:one", "user", "list").split() == ["app", "root"]


@samples("encrypted")
def test_encrypted_backups(sample: Path, tmp_path: Path) -> None:
    expected = without_members((sample / "expected.txt").read_text())
    flag = f"--encryption-key-file={sample / 'backup.keys'}"
    assert {each.suffix for each in (sample / "backups").iterdir()} == {".enc", ".json"}
    with restored(sample / "backups", tmp_path / "new", "--latest", flag) as cluster:
        assert without_members(read(cluster.endpoints)) == expected


@samples("consul")
def test_consul_records_and_snapshots(sample: Path, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    call, flag = partial(consul_call, port), f"--listen-consul=127.0.0.1:{port}"

    def check(holder):
        (key,) = json.loads(call("GET", "kv/lock"))
        assert (key["Value"], key["Flags"], key.get("Session")) == ("dg==", 7, holder)
        (row,) = json.loads(call("GET", "query/nearest/execute?consistent"))["Nodes"]
        assert (row["Node"]["Address"], row["Service"]["Port"]) == ("10.0.0.1", 80)
        assert [each["Status"] for each in row["Checks"]] == ["warning"]

    session = (sample / "session.txt").read_text()
    with member_with(sample / "killed", flag) as cluster:
        wait_for_listeners(cluster)
        check(session)
        assert json.loads(call("PUT", f"session/renew/{session}"))[0]["TTL"] == "1h"
    with make_cluster(tmp_path / "new", extra=[flag]) as cluster:
        wait_for_listeners(cluster)
        call("PUT", "snapshot", (sample / "consul.snap").read_bytes())
        check(None)  # snapshots omit sessions


@samples("reserve")
def test_health_reserve(sample: Path) -> None:
    with closing(member_with(sample / "killed")) as cluster, Client(cluster.endpoints) as client:
        start(cluster.servers[0])
        assert read(cluster.endpoints) == (sample / "expected.txt").read_text()
        client.registry.drain("new")
        for name in ("old", "new"):
            assert not any(each.routable for each in client.registry.get_instances(name))


@samples("zookeeper")
def test_zookeeper_tree_and_session(sample: Path) -> None:
    (port,) = free_ports(1)
    session = frames.Connected(*ast.literal_eval((sample / "session.txt").read_text()))
    with member_with(sample / "killed", f"--listen-zookeeper=127.0.0.1:{port}") as cluster:
        wait_for_listeners(cluster)
        with RawZooKeeper(port, resume=session) as client:
            found = znodes(client)
            assert found == (sample / "expected.txt").read_text()
            assert f"private: {frames.NO_AUTH}\n" in found
            created = client.call(frames.create("/app/lock-", flags=frames.SEQUENTIAL))
            assert created.text() == "/app/lock-0000000003"


@samples("bumped")
def test_restored_etcd_backup_at_which_an_earlier_version_failed(sample: Path) -> None:
    """That version fails on the empty records that `--bump-revision` leaves in etcd's database."""
    found = []
    for state in ("unused", "crashed"):
        with member_with(sample / state) as cluster, Client(cluster.endpoints) as client:
            client.put("a", "first")
            client.compact(client.put("a", "last").header.revision, physical=True)
            found.append((client.hash_kv().hash, list(client.get_prefix("").kvs)))
    assert found[0] == found[1]


@samples("data")
@pytest.mark.parametrize("state", ["clean", "killed"])
def test_commands_print_what_they_did_with_the_release(sample, state, tmp_path):
    """The sample has no passwords, so certificates identify its users."""
    (sample,) = sample.iterdir()
    cluster = member_with(sample / state, peer_port=21380)
    (server,) = cluster.servers
    assert check_data_dir(server.data_dir).clean
    authority, url = CertificateAuthority(tmp_path / "certs"), f"https://{server.endpoint}"
    own = authority.issue("server")
    server.extra = (
        *(f"--listen-client-urls={url}", f"--cert-file={own.cert}", f"--key-file={own.key}"),
        *(f"--trusted-ca-file={authority.file}", "--client-cert-auth"),
    )
    users = {name: authority.issue(name) for name in ("root", "al")}

    def run(line, expected):
        command, _, name = line.partition(", as ")
        user, words = users[name or "root"], command.split()
        identity = f"--cacert={authority.file}", f"--cert={user.cert}", f"--key={user.key}"
        if words[0] == "put":
            words.append("value")
        code = int(expected.startswith("Error: "))
        output = kvstore(f"--endpoints={url}", *identity, *words, code=code)
        if words[-1] == "json":  # The sample has only the fields that do not vary.
            fields = json.loads(expected.splitlines()[0])
            rows = [{field: row[field] for field in fields} for row in json.loads(output)]
            output = "\n".join(json.dumps(row, sort_keys=True) for row in rows)
        output = re.sub(r"(?m)^  user .* lacks .*\n", "", output)  # The release named no remedy.
        return re.sub(r'(?m)^"(ClusterID|MemberID|Revision|RaftTerm|Lease)" .*\n', "", output)

    commands = re.split(r"(?m)^\$ ", (sample / "expected.txt").read_text())[1:]
    assert commands
    with cluster:
        for line, _, expected in (each.partition("\n") for each in commands):
            assert run(line, expected).strip() == expected.strip(), line


@samples("secured")
@pytest.mark.parametrize("source", ["killed", "backup.db"])
def test_secured_data_of_version_1_0(sample, source, tmp_path):
    """The sample has no password or token secret, so a certificate identifies root."""
    (sample,) = sample.iterdir()
    if source == "killed":
        cluster = member_with(sample / source, peer_port=41473)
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
        wait_for_listeners(cluster)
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
