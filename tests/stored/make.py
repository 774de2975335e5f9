"""Creates samples with the code of a commit: `python -m tests.stored.make COMMIT KIND...`.

Each kind is a function that runs a single member and leaves the sample's files in a directory. GNU
tar stores the empty parts of WAL segments as sparse files.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from kvstore.client import Client
from tests.stored import DIRECTORY
from tests.stored.contents import consul_call, fill, raise_alarm, read, start, znodes
from tests.support.command import kvstore
from tests.support.commits import sources
from tests.support.ports import free_ports
from tests.support.servers import READY, Server, make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper


def keys(server: Server, sample: Path) -> None:
    """A stopped member and its backup, and the same member killed after more writes."""
    server.start()
    fill(server.endpoint)
    raise_alarm(server.endpoint)
    (sample / "stopped.txt").write_text(read(server.endpoint))
    with Client(server.endpoint) as client:
        client.snapshot(sample / "backup.db")
    server.stop()
    subprocess.run(["cp", "-a", "--sparse=always", server.data_dir, sample / "stopped"], check=True)
    start(server)
    with Client(server.endpoint) as client:
        client.alarm_disarm()
        for number in range(40):
            client.put(f"tail/{number}", "last")
    raise_alarm(server.endpoint)
    (sample / "killed.txt").write_text(read(server.endpoint))
    _kill(server, sample)


def users(server: Server, sample: Path) -> None:
    """A killed member with authentication, and the users `root:one` and `app:two`."""
    server.start()
    for command in (
        "user add root:one",
        "user add app:two",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user grant-role app app",
        "auth enable",
        "--user=app:two put app/key value",
    ):
        kvstore(f"--endpoints={server.endpoint}", *command.split())
    _kill(server, sample)


def encrypted(server: Server, sample: Path) -> None:
    """A directory with an encrypted backup, and its key."""
    key_file, backups = sample / "backup.keys", sample / "backups"
    key_file.touch(0o600)
    key_file.write_bytes(base64.b64encode(os.urandom(32)))
    backups.mkdir()
    server.start()
    fill(server.endpoint)
    (sample / "expected.txt").write_text(read(server.endpoint))
    command = sys.executable, "-m", "kvstore.cli.main", f"--endpoints={server.endpoint}"
    subprocess.check_call(
        [*command, "snapshot", "save", f"{backups}/", f"--encryption-key-file={key_file}"],
        cwd=server.directory,
        env={**os.environ, **server.variables},
    )


def consul(server: Server, sample: Path) -> None:
    """A killed member with a node, a prepared query and a lock, and its Consul snapshot."""
    port = _start_with_listener(server, "consul")
    node = {"Node": "n", "Address": "10.0.0.1", "Check": {"Name": "disk", "Status": "warning"}}
    consul_call(port, "PUT", "catalog/register", node | {"Service": {"Service": "web", "Port": 80}})
    consul_call(port, "POST", "query", {"Name": "nearest", "Service": {"Service": "web"}})
    session = json.loads(consul_call(port, "PUT", "session/create", {"TTL": "1h"}))["ID"]
    consul_call(port, "PUT", f"kv/lock?acquire={session}&flags=7", b"v")
    (sample / "session.txt").write_text(session)
    (sample / "consul.snap").write_bytes(consul_call(port, "GET", "snapshot"))
    _kill(server, sample)


def reserve(server: Server, sample: Path) -> None:
    """A killed member that has used the health reserve. It lacks the store, so that its reader has
    to apply the entries."""
    server.start()
    with Client(server.endpoint) as client:
        for name in ("old", "new"):
            client.registry.register(name, port=80, ttl=3600).release()
        raise_alarm(server.endpoint)
        client.registry.drain("old")
    (sample / "expected.txt").write_text(read(server.endpoint))
    _kill(server, sample)
    shutil.rmtree(sample / "killed/member/db")


def zookeeper(server: Server, sample: Path) -> None:
    """A killed member with a tree and an open session."""
    with RawZooKeeper(_start_with_listener(server, "zookeeper")) as client:
        for request in (
            frames.create("/app"),
            frames.create("/app/config", b"1"),
            frames.set_data("/app/config", b"2"),
            frames.create("/app/private", acl=[(31, "ip", "10.0.0.1")]),
            frames.create("/app/lock-", flags=frames.EPHEMERAL | frames.SEQUENTIAL),
        ):
            assert not client.call(request).error
        (sample / "expected.txt").write_text(znodes(client))
        (sample / "session.txt").write_text(repr(tuple(client.session)))
        _kill(server, sample)


KINDS = {each.__name__: each for each in (keys, users, encrypted, consul, reserve, zookeeper)}


def _start_with_listener(server: Server, protocol: str) -> int:
    (port,) = free_ports(1)
    server.extra = (f"--listen-{protocol}=127.0.0.1:{port}",)
    server.start()
    until(lambda: READY in server.log(), "all listeners are open")
    return port


def _kill(server: Server, sample: Path) -> None:
    server.kill()
    server.data_dir.rename(sample / "killed")


def pack(sample: Path, target: Path) -> None:
    """Writes the files in the directory `sample` to an archive."""
    options = "--sparse", "--owner=0", "--group=0", "--exclude=*-lock", "--exclude=lock"
    names = sorted(each.name for each in sample.iterdir())
    subprocess.run(["tar", *options, "-cJf", target, "-C", sample, *names], check=True)


def main(commit: str, *kinds: str) -> None:
    """Writes `KIND-COMMIT.tar.xz` for each kind."""
    with tempfile.TemporaryDirectory() as name:
        tree = sources(commit, Path(name, "tree"))
        for kind in kinds:
            cluster, sample = make_cluster(Path(name, kind)), Path(name, kind, "sample")
            (server,) = cluster.servers
            server.variables = {"PYTHONPATH": str(tree)}
            sample.mkdir(parents=True)
            try:
                KINDS[kind](server, sample)
            finally:
                cluster.close()
            (sample / "peer-port.txt").write_text(str(server.peer_port))
            pack(sample, DIRECTORY / f"{kind}-{commit}.tar.xz")


if __name__ == "__main__":
    main(*sys.argv[1:])
