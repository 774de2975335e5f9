"""Creates a format's samples: `python -m tests.stored.make COMMIT tests/stored/format-N`.

Runs the server from that commit's sources, populates it, takes a backup and stops it. It then
restarts the server, writes more keys and kills it. GNU tar stores the empty parts of WAL segments
as sparse files.
"""

from __future__ import annotations

import lzma
import subprocess
import sys
import tempfile
from pathlib import Path

from kvstore.client import Client
from tests.stored.contents import fill, raise_alarm, read, start
from tests.support.commits import sources
from tests.support.servers import make_cluster


def main(commit: str, target: Path) -> None:
    """Writes the samples to `target`, which may already exist."""
    target.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        tree = sources(commit, directory / "tree")
        cluster = make_cluster(directory)
        server = cluster.servers[0]
        server.variables = {"PYTHONPATH": str(tree)}
        with cluster:
            fill(server.endpoint)
            raise_alarm(server.endpoint)
            expected = read(server.endpoint)
            with Client(server.endpoint) as client:
                client.snapshot(directory / "backup.db")
            backup = (directory / "backup.db").read_bytes()
            (target / "backup.db.xz").write_bytes(lzma.compress(backup))
            server.stop()
            _pack(server.data_dir, target / "stopped", expected)
            start(server)
            with Client(server.endpoint) as client:
                client.alarm_disarm()
                for number in range(40):
                    client.put(f"tail/{number}", "last")
            raise_alarm(server.endpoint)
            expected = read(server.endpoint)
            server.kill()
            _pack(server.data_dir, target / "killed", expected)


def _pack(data_dir: Path, target: Path, expected: str) -> None:
    target.with_suffix(".txt").write_text(expected)
    packed = target.with_suffix(".tar.xz")
    what = ["--exclude=*-lock", "--exclude=lock", "-C", data_dir, "member"]
    subprocess.run(["tar", "--sparse", "--owner=0", "--group=0", "-cJf", packed, *what], check=True)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
