"""The recovery drill: load, scheduled backups to S3, the loss of all disks, and a restore."""

from __future__ import annotations

import base64
import contextlib
import itertools
import os
import re
import shlex
import shutil
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Client, KvError, WatchCompacted
from kvstore.extensions.backups.destination import open_destination
from tests.support.builds import ROOT
from tests.support.command import kvstore
from tests.support.external.s3 import AWS_ENVIRONMENT, s3_server
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.process, pytest.mark.slow]

DESTINATION = "s3://backups/prod"


@contextlib.contextmanager
def writing(client: Client) -> Iterator[dict[bytes, int]]:
    """Writes new keys in the background, and yields the revision of each acknowledged one."""
    acknowledged: dict[bytes, int] = {}
    stopped = threading.Event()

    def write() -> None:
        for number in itertools.count():
            if stopped.wait(0.005):
                return
            key = b"load/%d" % number
            with contextlib.suppress(KvError):
                acknowledged[key] = client.put(key, key, timeout=1).header.revision

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield acknowledged
    finally:
        stopped.set()
        thread.join()


def restore_as_documented(server: Server, endpoint: str, key_file: Path) -> None:
    """Runs the manual's command with this test's addresses and paths."""
    manual = (ROOT / "docs/how-to/scheduled-backups.md").read_text().replace("\\\n", "")
    (command,) = re.findall(r"^ +kvstore (snapshot restore .*)$", manual, re.MULTILINE)
    values = {
        "--s3-endpoint": endpoint,
        "--encryption-key-file": key_file,
        "--name": server.name,
        "--data-dir": server.data_dir,
        "--initial-advertise-peer-urls": server.peer_url,
        "--initial-cluster": server.cluster,
    }
    words = [(word.partition("=")[0], word) for word in shlex.split(command)]
    kvstore(*(f"{flag}={values[flag]}" if flag in values else word for flag, word in words))


def test_clients_carry_on_after_the_loss_of_all_disks(tmp_path, monkeypatch):
    for name, value in AWS_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    key_file = tmp_path / "backup.keys"
    key_file.touch(0o600)
    key_file.write_bytes(base64.b64encode(os.urandom(32)))
    with contextlib.ExitStack() as stack:
        s3 = stack.enter_context(s3_server(tmp_path / "s3"))
        destination = open_destination(DESTINATION, s3_endpoint=s3.endpoint)
        flags = (
            f"--backup-destination={DESTINATION}",
            f"--backup-s3-endpoint={s3.endpoint}",
            f"--backup-encryption-key-file={key_file}",
            "--backup-interval=5s",
        )
        cluster = stack.enter_context(make_cluster(tmp_path, size=3, extra=flags))
        client = stack.enter_context(Client(cluster.endpoints))
        lease = stack.enter_context(client.lease(300))
        client.put("leased", "", lease=lease.id)
        stack.enter_context(client.registry.register("pay", id="early", port=80, ttl=3))
        resolver = client.registry.resolver("pay").wait_ready(within_s(5))
        cache = stack.enter_context(client.tree_cache("config/"))
        watch = stack.enter_context(client.watch("config/", prefix=True))
        client.put("config/kept", "1")
        acknowledged = stack.enter_context(writing(client))
        until(lambda: any(each.revision > 200 for each in destination.backups()), "a backup", 60)

        # Make changes that no backup has, by suspending S3 until the members are gone.
        s3.process.send_signal(signal.SIGSTOP)
        late_lease = stack.enter_context(client.lease(30))
        stack.enter_context(client.registry.register("pay", id="late", port=81, ttl=3))
        lost_revision = client.put("config/lost", "1").header.revision
        cache.wait_for(lambda cache: len(cache) == 2, timeout=within_s(10))
        while watch.get(timeout=within_s(10)).events[-1].kv.key != b"config/lost":
            pass
        for server in cluster.servers:
            server.kill()
            shutil.rmtree(server.data_dir)
        s3.process.send_signal(signal.SIGCONT)

        for server in cluster.servers:
            restore_as_documented(server, s3.endpoint, key_file)
        latest = destination.backups()[-1]
        assert latest.key_id and latest.revision < lost_revision
        before = dict(acknowledged)
        for server in cluster.servers:
            server.start(wait=False)

        until(lambda: len(acknowledged) > len(before) + 10, "writes resume", 60)
        stored = {each.key for each in client.get_prefix("load/").kvs}
        expected = {key for key, revision in before.items() if revision <= latest.revision}
        assert expected and stored & before.keys() == expected

        with pytest.raises(WatchCompacted):
            watch.get(timeout=within_s(30))
        client.put("config/new", "1")
        until(lambda: cache.get("config/new") and not cache.get("config/lost"), "the cache reloads")
        assert cache.get("config/kept")

        until(lambda: late_lease.lost, "the lease that the backup lacks is lost", 60)
        until(lambda: lease.lost, "the lease in the backup ends too", 60)
        assert client.get("leased").lease == lease.id

        until(lambda: len(client.registry.get_instances("pay")) == 2, "both are registered", 60)
        stack.enter_context(client.registry.register("pay", id="new", port=82))
        until(
            lambda: {each.id for each in resolver.instances()} == {"early", "late", "new"},
            "the resolver reloads",
            60,
        )
        until(lambda: destination.backups()[-1].cluster_id != latest.cluster_id, "backups", 60)
        assert latest in destination.backups()
