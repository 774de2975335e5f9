"""Every driver's record survives a backup, a prefix restore and a mirror.

The source moves every prefix that has a flag, so a rule that assumes the default fails. For the
invariants between the keys of one API, see `test_restore` and `test_mirror`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from kvstore.base.extension import prefix_flags
from kvstore.client import Client
from kvstore.model.key_copies import INTERNAL_PREFIX, Excluded, Row
from kvstore.model.names import SERVICES_PREFIX
from tests.contract.declarations import owned_rows
from tests.contract.drivers import DRIVERS, Driver, new_name
from tests.contract.members import Member, running, single_member
from tests.support.in_process.api_data import Backup, mirroring
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = pytest.mark.process

MOVED = {flag: f"/moved/{flag}/" for flag in prefix_flags()}
FLAGS = [f"--{flag}={prefix}" for flag, prefix in MOVED.items()]
ROWS = [row for _, row in owned_rows(MOVED)]
NAMES = {each: new_name() for each in DRIVERS}


class Store(NamedTuple):
    """A member, and a client for its raw keys."""

    member: Member
    etcd: Client

    @property
    def endpoints(self) -> str:
        return self.member.server.endpoint

    def expect(self, drivers: Iterable[type[Driver]]) -> None:
        """Waits until the member shows the records of exactly these drivers."""
        expected, found = {each.__name__ for each in drivers}, set[str]()

        def is_expected() -> bool:
            found.clear()
            found.update(each.__name__ for each in DRIVERS if each(self.member).read(NAMES[each]))
            return found == expected

        try:
            until(is_expected, timeout_s=3)
        except AssertionError:
            assert found == expected


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """A member with one record of each driver."""
    with (
        single_member(tmp_path_factory.mktemp("source"), FLAGS) as member,
        Client(member.server.endpoint, timeout=60) as etcd,
    ):
        for driver, name in NAMES.items():
            driver(member).write(name)
        yield Store(member, etcd)


def is_excluded(rule: object) -> bool:
    return isinstance(rule, Excluded)


def probes(rows: Iterable[Row]) -> list[bytes]:
    """Returns a key that no API knows for each prefix."""
    return [row.prefix + b"probe" for row in rows]


def test_every_copied_prefix_has_a_driver(source: Store) -> None:
    missing = [
        f"{row.prefix.decode()} of {name}"
        for name, row in owned_rows(MOVED)
        if not (is_excluded(row.restore) and is_excluded(row.mirror))
        and not source.etcd.get_prefix(row.prefix).kvs
    ]
    assert not missing, (
        f"no driver writes a key under {', '.join(missing)}; add a class that writes and reads "
        "such a record to DRIVERS in tests/contract/drivers.py"
    )


def test_every_internal_key_has_an_owner(source: Store) -> None:
    prefixes = (SERVICES_PREFIX, *(row.prefix for row in ROWS))
    stored = (
        kv.key for each in (INTERNAL_PREFIX, "/moved/") for kv in source.etcd.get_prefix(each)
    )
    unowned = [key for key in stored if not key.startswith(prefixes)]
    assert not unowned, "add a row for these keys to the `owned_keys` of their extension"


def test_prefix_restore(source: Store, tmp_path: Path) -> None:
    excluded = probes(row for row in ROWS if is_excluded(row.restore))
    for key in excluded:
        source.etcd.put(key, "saved")
    backup = Backup(source, tmp_path)
    backup.save()
    lost = [row for row in ROWS if not is_excluded(row.restore) or row.restore.derived]
    for prefix in (SERVICES_PREFIX, b"r", *excluded, *(row.prefix for row in lost)):
        source.etcd.delete_prefix(prefix)
    source.expect(())

    for scope in sorted({b"/", b"r", INTERNAL_PREFIX, *(row.scope for row in ROWS)} - {b""}):
        backup.restore(f"--prefix={scope.decode()}", "--with-leased-keys")
    source.expect(DRIVERS)
    assert [key for key in excluded if source.etcd.get(key)] == []


def test_mirror(source: Store, tmp_path: Path) -> None:
    excluded = probes(row for row in ROWS if is_excluded(row.mirror))
    with (
        single_member(tmp_path, FLAGS) as member,
        Client(member.server.endpoint, timeout=60) as etcd,
    ):
        target = Store(member, etcd)
        mirrored = [each for each in DRIVERS if each.is_mirrored]
        with mirroring(source, target, tmp_path / "log") as caught_up:
            target.expect(mirrored)
            later = {each: new_name() for each in mirrored}
            for driver, name in later.items():
                driver(source.member).write(name)
            for key in excluded:
                source.etcd.put(key, "source")
            caught_up()
            for driver, name in later.items():
                until(lambda: driver(member).read(name), driver.__name__)  # noqa: B023
        assert [key for key in excluded if etcd.get(key)] == []
    for key in excluded:
        source.etcd.delete(key)


def test_a_new_cluster_from_a_backup(source: Store, tmp_path: Path) -> None:
    backup, cluster = Backup(source, tmp_path), make_cluster(tmp_path, extra=FLAGS)
    (server,) = cluster.servers
    backup.save()
    result = backup.run(
        "restore",
        *(f"--data-dir={server.data_dir}", f"--name={server.name}"),
        f"--initial-cluster={server.cluster}",
        f"--initial-advertise-peer-urls={server.peer_url}",
    )
    assert result.exit_code == 0, result.output
    with running(cluster) as (member,), Client(server.endpoint) as etcd:
        Store(member, etcd).expect(DRIVERS)
        for driver in DRIVERS:
            driver(member).write(name := new_name())
            assert driver(member).read(name), driver
