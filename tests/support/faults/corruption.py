"""Corrupts the data directories of stopped members, which must then repair themselves.

Only a member that has lost both its log and its witness needs an operator. It exits with an error
message and code 5 without modifying its log, and is replaced as described in
docs/how-to/cluster-membership.md (`member replace`, move the directory away, start empty).
"""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path
from subprocess import CompletedProcess

import grpc

from kvstore.store.storage.wal.format import HEADER_BYTES
from kvstore.store.storage.wal.witness import WITNESS_NAME
from tests.support.faults.cluster import EXIT_CORRUPT, HEALTHY_S, FaultCluster, cli
from tests.support.faults.nemesis import Fault, kill
from tests.support.rpc import Rpc
from tests.support.servers import Server
from tests.support.time_limits import until

__all__ = ("CORRUPTIONS", "REPLACEMENTS")

_ADVICE = "Replace this member"
_STARTS_MAX = 4
"""Maximum restarts for a member to detect all corruption in its store. It exits at each
detection."""


# ---- kinds of corruption ----


def wal_segments(server: Server) -> list[Path]:
    return sorted((server.data_dir / "member" / "wal").glob("*.wal"))


def written_bytes(segment: Path) -> int:
    """Returns the size of the segment without its preallocated zeros."""
    return len(segment.read_bytes().rstrip(b"\0"))


def store_file(server: Server) -> Path:
    return server.data_dir / "member" / "db" / "store.mdb"


def flip(path: Path, offset: int, bit: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes((byte ^ 1 << bit,)))


def used_segments(server: Server) -> list[Path]:
    return [each for each in wal_segments(server) if written_bytes(each) > HEADER_BYTES]


def flip_segment(field: FaultCluster, segment: Path, stripe: tuple[float, float] = (0, 1)) -> None:
    """Flips one bit in the written part of a segment, between the fractions given by `stripe`."""
    used = written_bytes(segment) - HEADER_BYTES
    low, high = (HEADER_BYTES + int(used * part) for part in stripe)
    flip(segment, field.rng.randrange(low, high), field.rng.randrange(8))
    field.fired["flipped in a log"] += 1


def flip_wal(field: FaultCluster, server: Server) -> None:
    flip_segment(field, field.rng.choice(used_segments(server)))


def flip_wal_without_witness(
    field: FaultCluster, server: Server, stripe: tuple[float, float] = (0, 1)
) -> None:
    """Corrupts the newest entries' segment, and removes the file that a repair starts from."""
    flip_segment(field, used_segments(server)[-1], stripe)
    (server.data_dir / "member" / "wal" / WITNESS_NAME).unlink()


def truncate_wal(field: FaultCluster, server: Server) -> None:
    """Truncates the last WAL segment well before the end of its data."""
    segment = used_segments(server)[-1]
    os.truncate(segment, field.rng.randrange(HEADER_BYTES, written_bytes(segment) * 3 // 4))
    field.fired["log cut short"] += 1


def flip_store(field: FaultCluster, server: Server) -> None:
    """Flips one bit in every page of the store except the two meta pages."""
    path = store_file(server)
    for page in range(2, path.stat().st_size // 4096):
        flip(path, page * 4096 + field.rng.randrange(4096), field.rng.randrange(8))
    field.fired["flipped in a store"] += 1


def flip_values(field: FaultCluster, server: Server) -> None:
    """Corrupts only value bytes, which only the checksums can detect."""
    path = store_file(server)
    data = bytearray(path.read_bytes())
    found = [match.start() for match in re.finditer(rb"[0-9a-z]{3,}", data)]
    for at in found[:: max(1, len(found) // 200)]:
        data[at] ^= 0x01
    path.write_bytes(data)
    field.fired["flipped in a store"] += 1


def remove_store(field: FaultCluster, server: Server) -> None:
    store_file(server).unlink()
    field.fired["store removed"] += 1


def flip_snapshots(field: FaultCluster, server: Server) -> None:
    """Corrupts every snapshot and removes the store, so that a compacted log has no base state."""
    for path in (server.data_dir / "member" / "snap").glob("*.kvs"):
        flip(path, field.rng.randrange(path.stat().st_size), field.rng.randrange(8))
        field.fired["flipped in a snapshot"] += 1
    remove_store(field, server)


Corruption = Callable[[FaultCluster, Server], None]


# ---- recovery ----


def fingerprint(server: Server) -> dict[str, bytes]:
    """Returns the SHA-256 of each WAL segment."""
    return {path.name: sha256(path.read_bytes()).digest() for path in wal_segments(server)}


def assert_start_fails(server: Server) -> None:
    """Asserts that the member exits with the expected message and code and leaves the WAL intact.

    It must exit before listening for peers, so that it neither requests nor grants a vote.
    """
    before, log_offset = fingerprint(server), len(server.log())
    server.start(wait=False)
    code = server.wait(HEALTHY_S)
    log = server.log()[log_offset:]
    assert code == EXIT_CORRUPT, f"exit code {code}:\n{log[-3000:]}"
    assert _ADVICE in log and "Traceback" not in log, log[-3000:]
    assert "connected to member" not in log, log[-3000:]
    assert fingerprint(server) == before, "a corrupt WAL must not be modified"


def replace(field: FaultCluster, server: Server) -> None:
    """Replaces a member using the steps in docs/how-to/cluster-membership.md."""
    assert not server.running
    # A change forwarded to a leader that just died is lost, with an unknown outcome.
    field.leader()
    healthy = next(s for s in field.shuffled() if s.running and s is not server)
    member = f"{field.id_of(server.name):x}"
    output = run(f"--endpoints={healthy.endpoint}", "member", "replace", member, "-w", "json")
    flags = json.loads(output)["flags"]
    server.data_dir.rename(server.data_dir.with_name(f"{server.data_dir.name}.{member}"))
    server.cluster, server.state = flags["initial-cluster"], flags["initial-cluster-state"]
    server.start(wait=False)
    server.wait_ready(HEALTHY_S)
    field.fired["member replaced"] += 1


def run(*arguments: str) -> str:
    """Runs a command, retrying while the cluster is not ready for a membership change."""

    def succeeded() -> CompletedProcess[str] | None:
        done = cli(*arguments)
        if done.returncode == 0:
            return done
        assert "unhealthy cluster" in done.stderr or "leader" in done.stderr, done.stderr
        return None

    return str(until(succeeded, "the cluster accepts a membership change", HEALTHY_S).stdout)


def recover(field: FaultCluster, servers: Sequence[Server]) -> None:
    """Restarts corrupt members, as a supervisor would, until all of them are healthy."""
    starts = Counter(server.name for server in servers)
    for server in servers:
        server.start(wait=False)

    def have_recovered() -> bool:
        for server in servers:
            if not server.running:
                log = server.log()[-3000:]
                assert server.wait() == EXIT_CORRUPT and starts[server.name] < _STARTS_MAX, log
                field.fired["damage noticed"] += 1
                starts[server.name] += 1
                server.start(wait=False)
        return all(server.healthy() and reads_everything(server) for server in servers)

    until(have_recovered, f"the members recover; see {servers[0].log_path}", 2 * HEALTHY_S)


def reads_everything(server: Server) -> bool:
    """Returns whether the member can read its entire store. It exits on a checksum mismatch."""
    with Rpc(server.endpoint, timeout_s=20) as rpc:
        try:
            rpc.range("\0", "\0", serializable=True)
            rpc.hash_kv()
        except grpc.RpcError:
            return False
    return True


# ---- faults -----------------------------------------------------------------------------------


def on_one(corrupt: Corruption) -> Fault:
    """Returns a fault that kills and corrupts one member, which must repair itself."""

    def fault(field: FaultCluster) -> None:
        victim = field.shuffled()[0]
        kill(field, [victim])
        corrupt(field, victim)
        recover(field, [victim])

    return fault


def helix(field: FaultCluster) -> None:
    """Corrupts different files on each member while all of them are down.

    The intact parts together are enough to recover the cluster.
    """
    kinds: Sequence[Corruption] = (flip_wal, remove_store, flip_store, flip_values, flip_store)
    victims = field.shuffled()
    kill(field, victims)
    for corrupt, victim in zip(kinds, victims, strict=False):
        corrupt(field, victim)
    recover(field, victims)


def log_and_witness(field: FaultCluster) -> None:
    """Leaves a member nothing to repair itself from, and replaces it."""
    victim = field.shuffled()[0]
    kill(field, [victim])
    flip_wal_without_witness(field, victim)
    assert_start_fails(victim)
    replace(field, victim)


def helix_of_logs(field: FaultCluster) -> None:
    """Corrupts a different stripe of each WAL, without its witness, so that no member may start.

    Only an operator could decide which log to trust. The test restores the original bytes.
    """
    victims = field.shuffled()
    kill(field, victims)
    files = (path for each in victims for path in (each.data_dir / "member" / "wal").iterdir())
    originals = {path: path.read_bytes() for path in files}
    for number, victim in enumerate(victims):
        flip_wal_without_witness(field, victim, (number / field.size, (number + 1) / field.size))
    for victim in victims:
        assert_start_fails(victim)
    for path, content in originals.items():
        path.write_bytes(content)


def replace_follower(field: FaultCluster) -> None:
    victim = field.followers()[0]
    kill(field, [victim])
    replace(field, victim)


def replace_leader(field: FaultCluster) -> None:
    victim = field.leader()
    kill(field, [victim])
    replace(field, victim)


CORRUPTIONS: dict[str, Fault] = {
    "flip in a log": on_one(flip_wal),
    "helix": helix,
    "flips in a store": on_one(flip_store),
    "log cut short": on_one(truncate_wal),
    "helix of logs": helix_of_logs,
    "flips in values": on_one(flip_values),
    "flips in snapshots": on_one(flip_snapshots),
    "store removed": on_one(remove_store),
    "log and witness": log_and_witness,
}

REPLACEMENTS: dict[str, Fault] = {
    "replace leader": replace_leader,
    "replace follower": replace_follower,
}
