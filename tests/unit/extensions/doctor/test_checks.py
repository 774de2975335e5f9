"""The checks of `kvstore doctor`, on observations that are hard to produce with real members."""

from __future__ import annotations

import ast
from typing import Any

import pytest

from kvstore.cli.divergence import AppliedState
from kvstore.extensions.doctor import exposure
from kvstore.extensions.doctor.checks import run_checks, status_of
from kvstore.extensions.doctor.observations import (
    BackupCheck,
    ClusterObservation,
    MemberObservation,
    MetricSamples,
)
from kvstore.extensions.doctor.prefix_sizes import PrefixSizes
from kvstore.extensions.doctor.redaction import without_credentials
from kvstore.extensions.doctor.report import as_text
from tests.support.builds import ROOT


def member(name: str = "a", metrics: str = "", **fields: Any) -> MemberObservation:
    fields = {"has_leader": True, "serves_reads": True, **fields}
    return MemberObservation(name, name, name, metrics=MetricSamples(metrics), **fields)


def status(check: str, *members: MemberObservation) -> str:
    cluster = ClusterObservation(0, list(members), has_member_list=True)
    return status_of(run_checks(cluster)[check])


@pytest.mark.parametrize(
    ("up", "down", "expected"),
    [(1, 0, "warning"), (3, 0, "ok"), (2, 1, "critical"), (4, 1, "warning"), (3, 2, "critical")],
)
def test_quorum_margin(up: int, down: int, expected: str) -> None:
    missing = [MemberObservation(f"down{number}", "") for number in range(down)]
    assert status("quorum", *(member(str(number)) for number in range(up)), *missing) == expected


@pytest.mark.parametrize(
    ("retention", "percent", "expected"),
    [("1h", "0", "warning"), ("1h", "50", "ok"), ("0", "50", "ok")],
)
def test_zookeeper_needs_compaction_by_size(retention: str, percent: str, expected: str) -> None:
    flags = {"listen-zookeeper": "127.0.0.1:1", "auto-compaction-retention": retention}
    flags["auto-compaction-quota-percent"] = percent
    assert status("compaction", member(flags=flags, revision=2**32)) == expected


def test_compaction_by_size_does_not_depend_on_the_leader() -> None:
    by_time = member("a", flags={"auto-compaction-retention": "1h"})
    by_size = member("b", flags={"auto-compaction-quota-percent": "50"})
    assert status("compaction", by_time, by_size) == "ok"
    assert status("compaction", by_time, member("b", flags={})) == "warning"


def test_learners_add_no_margin() -> None:
    members = (member("a"), member("b"), member("c", is_learner=True), MemberObservation("d", ""))
    assert status("quorum", *members) == "critical"


def test_a_fenced_member_adds_no_margin() -> None:
    fenced = member("c", "kvstore_member_fenced 1")
    assert status("quorum", member("a"), member("b"), fenced) == "critical"
    assert status("disks", fenced) == "critical"


def test_a_voter_that_serves_only_metrics_is_not_known_to_be_healthy() -> None:
    hung = member("c", serves_reads=None, errors={"status": "timed out"})
    assert status("quorum", member("a"), member("b"), hung) == "unknown"


@pytest.mark.parametrize(("auth_enabled", "is_open"), [(True, False), (False, True)])
def test_dns_user_restricts_nothing_without_authentication(
    auth_enabled: bool, is_open: bool
) -> None:
    flags = {"listen-dns": "10.0.0.1:53", "dns-user": "<redacted>"}
    cluster = ClusterObservation(0, [member(flags=flags, auth_enabled=auth_enabled)])
    assert any("DNS" in each.message for each in run_checks(cluster)["ports"]) == is_open


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ({"listen-dns": "127.0.0.1:53"}, "--dns-user"),
        ({"listen-zookeeper": "127.0.0.1:2181"}, "--zookeeper-user"),
        ({"listen-zookeeper": "127.0.0.1:2181"}, "zookeeper-keys"),
        ({"listen-consul": "10.0.0.1:8500", "client-cert-auth": "true"}, "--allow-plaintext"),
    ],
)
def test_what_would_stop_being_served_is_reported_beforehand(
    flags: dict[str, str], remedy: str
) -> None:
    cluster = ClusterObservation(0, [member(flags=flags, auth_enabled=False)])
    assert any(remedy in each.message + each.remedy for each in run_checks(cluster)["ports"])


@pytest.mark.parametrize(("address", "is_open"), [("10.0.0.1:2181", True), ("127.0.0.1:1", False)])
def test_zookeeper_user_opens_the_port_to_anyone(address: str, is_open: bool) -> None:
    flags = {"listen-zookeeper": address, "zookeeper-user": "<redacted>"}
    cluster = ClusterObservation(0, [member(flags=flags, auth_enabled=True)])
    messages = [each.message for each in run_checks(cluster)["ports"]]
    assert any("--zookeeper-user" in each for each in messages) == is_open
    assert any("without TLS" in each for each in messages) == is_open


def test_zookeeper_authentication_must_be_required_on_every_member() -> None:
    flags = {"listen-zookeeper": "https://10.0.0.1:2281", "zookeeper-user": "<redacted>"}
    secured = member("a", "kvstore_zookeeper_auth_required 1", flags=flags, auth_enabled=True)
    other = member("b", "kvstore_zookeeper_sessions 0", flags={"listen-zookeeper": "127.0.0.1:1"})
    assert status("ports", secured) == status("ports", other) == "ok"
    assert status("ports", secured, other) == "warning"


def test_plaintext_passwords() -> None:
    flags = {"listen-client-urls": "http://10.0.0.1:1"}
    assert status("ports", member(flags=flags, auth_enabled=True)) == "warning"


def test_even_voters_are_mentioned() -> None:
    cluster = ClusterObservation(0, [member(name) for name in "abcd"], has_member_list=True)
    assert run_checks(cluster)["quorum"][-1].message == "4 voters tolerate no more failures than 3"


def test_only_problems_have_a_remedy() -> None:
    """A finding of severity `info` leaves its check OK."""
    findings = [
        node
        for path in (ROOT / "kvstore/extensions/doctor").glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Finding"
    ]
    harmless = [each for each in findings if "'info'" in ast.unparse(each.args[0])]
    assert harmless
    assert [ast.unparse(each) for each in harmless if len(each.args + each.keywords) > 3] == []


def test_a_learner_that_remembers_its_leader_is_not_a_quorum() -> None:
    voter = member(has_leader=False, serves_reads=None)
    learner = member("b", is_learner=True, serves_reads=None)
    cluster = ClusterObservation(0, [voter, learner], has_member_list=True)
    assert "no member that responds has a quorum" in run_checks(cluster)["quorum"][-1].message


LATEST, OLDER = BackupCheck("new", 9, "", True), BackupCheck("old", 5, "", True)
UNDECRYPTABLE, NO_BACKUP = LATEST._replace(error="no key"), BackupCheck("", 0, "", False)


@pytest.mark.parametrize(
    ("checks", "expected"),
    [
        ((LATEST, LATEST), "ok"),
        ((LATEST, OLDER, NO_BACKUP), "ok"),
        ((LATEST, None), "ok"),
        ((LATEST, UNDECRYPTABLE), "warning"),
        ((OLDER, UNDECRYPTABLE), "critical"),
        ((OLDER, NO_BACKUP), "critical"),
        ((NO_BACKUP._replace(error="cannot list"),), "critical"),
        ((OLDER, None), "unknown"),
        ((None,), "unknown"),
    ],
)
def test_the_latest_backup_must_be_readable(
    checks: tuple[BackupCheck | None, ...], expected: str
) -> None:
    metrics = "kvstore_backup_age_seconds 1\nkvstore_backup_interval_seconds 60"
    known = {"has_diagnostics": True, "has_backup": True, "backup_revision": 9}
    members = [member(str(at), metrics, backup=each, **known) for at, each in enumerate(checks)]
    assert status("backups", *members) == expected


def test_a_stale_leader_is_not_a_quorum() -> None:
    assert status("quorum", member(is_leader=True, serves_reads=False)) == "critical"


@pytest.mark.parametrize(
    "check",
    ["versions", "disks", "clocks", "quota", "usage", "fragmentation", "compaction", "ports"],
)
def test_missing_data_is_not_health(check: str) -> None:
    assert status(check, member()) == "unknown"


@pytest.mark.parametrize(
    ("revision", "start", "has_remedy"),
    [
        (5, "OK       compaction\n           the history is small (5 revisions)", False),
        (20_000, "WARNING  compaction\n           none of 20,000 revisions", True),
    ],
)
def test_compaction_status_agrees_with_its_text(
    revision: int, start: str, has_remedy: bool
) -> None:
    observed = member("a", "etcd_debugging_mvcc_compact_revision 0", flags={}, revision=revision)
    findings = run_checks(ClusterObservation(0, [observed], has_member_list=True))["compaction"]
    text = as_text({"compaction": findings})
    assert text.startswith(start)
    assert ("--auto-compaction-retention" in text) == has_remedy


def test_the_faster_build_is_mentioned_without_a_warning() -> None:
    builds = {"a": "compiled", "b": "source", "c": ""}
    members = [member(name, release="1", build=build) for name, build in builds.items()]
    findings = run_checks(ClusterObservation(0, members, has_member_list=True))["versions"]
    assert status_of(findings) == "ok"
    assert findings[-1].message.startswith("pure Python on b; the compiled build is faster")


def test_version_skew() -> None:
    earlier = member("b", "kvstore_leases 0", has_diagnostics=False)
    assert status("versions", member(release="1"), earlier) == "warning"
    assert status("versions", earlier) == "unknown"
    assert status("versions", member(release="1"), member("b", release="1")) == "ok"


@pytest.mark.parametrize(("error_s", "expected"), [(0.1, "warning"), (1.5, "ok")])
def test_measurement_error_is_not_clock_skew(error_s: float, expected: str) -> None:
    other = member("b", clock_offset_s=2.0, clock_error_s=error_s)
    assert status("clocks", member(clock_offset_s=0.0), other) == expected


def test_recent_fsyncs_override_earlier_ones() -> None:
    def fsyncs(fast: int, slow: int) -> str:
        name = "etcd_disk_wal_fsync_duration_seconds_bucket"
        return f'{name}{{le="0.016"}} {fast}\n{name}{{le="+Inf"}} {fast + slow}'

    earlier = MetricSamples(fsyncs(100_000, 0))
    assert status("disks", member("a", fsyncs(100_000, 30), earlier_metrics=earlier)) == "warning"
    assert status("disks", member("a", fsyncs(100_000, 30))) == "ok"
    assert status("disks", member("a", fsyncs(10, 1))) == "ok"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"listen-client-urls": "http://[::1]:1,http://localhost:1,unix://a:1"}, "ok"),
        ({"listen-client-urls": "https://10.0.0.1:1"}, "warning"),
        ({"listen-client-urls": "https://10.0.0.1:1", "trusted-ca-file": "x"}, "ok"),
        ({"listen-consul": "http://[::]:1", "trusted-ca-file": "x"}, "warning"),
        ({"listen-peer-urls": "https://10.0.0.1:1", "trusted-ca-file": "x"}, "warning"),
    ],
)
def test_ports(flags: dict[str, str], expected: str) -> None:
    assert status("ports", member(flags=flags, auth_enabled=False)) == expected


@pytest.mark.parametrize(
    ("flags", "auth_enabled", "consequence"),
    [
        ({}, False, "`kvstore auth enable` would fail"),
        ({}, True, "will not start"),
        (
            {"listen-client-urls": "https://[::1]:1", "trusted-ca-file": "x"},
            False,
            "will not start",
        ),
        ({"peer-allow-unauthenticated": "true"}, True, "--peer-allow-unauthenticated permits"),
    ],
)
def test_an_open_peer_port_is_reported_with_what_it_prevents(
    flags: dict[str, str], auth_enabled: bool, consequence: str
) -> None:
    flags = {"listen-peer-urls": "http://10.0.0.1:2380", **flags}
    (finding,) = exposure._open_peers(member(flags=flags, auth_enabled=auth_enabled), flags)
    assert consequence in finding.message


def test_prefixes_are_limited_and_exclude_the_last_segment() -> None:
    sizes = PrefixSizes()
    sizes.add(b"bare", 5)
    sizes.add(b"/a/last", 7)
    for number in range(10_100):
        sizes.add(b"b/%d/key" % number, 1)
    sizes.add(b"bare", 3, is_history=True)
    assert sizes.largest(3) == [(b"b/", 102, 102, 0), (b"", 1, 5, 3), (b"/a/", 1, 7, 0)]


@pytest.mark.parametrize(
    ("percent", "in_use", "expected", "remedy"),
    [
        ("0", 10, "critical", "the default compaction by size"),
        ("50", 10, "ok", ""),
        ("50", 81, "warning", "Delete keys"),
        ("50", 96, "critical", "Delete keys"),
        ("90", 92, "ok", ""),
        ("90", 97, "warning", "Delete keys"),
    ],
)
def test_quota_counts_bytes_in_use_with_compaction_by_size(percent, in_use, expected, remedy):
    flags = {"auto-compaction-quota-percent": percent, "auto-defrag": "true"}
    observed = member(flags=flags, alarms=[], db_bytes=99, db_in_use_bytes=in_use, quota_bytes=100)
    findings = run_checks(ClusterObservation(0, [observed], has_member_list=True))["quota"]
    assert status_of(findings) == expected
    assert remedy in as_text({"quota": findings})


@pytest.mark.parametrize(("charged", "expected"), [(10, "ok"), (81, "warning"), (96, "critical")])
def test_history_that_fills_the_quota_is_no_finding(charged: int, expected: str) -> None:
    flags = {"auto-compaction-quota-percent": "100", "auto-defrag": "true"}
    sizes = {"db_bytes": 120, "db_in_use_bytes": 100, "quota_bytes": 100}
    observed = member(
        "a", f"kvstore_quota_charged_bytes {charged}", flags=flags, alarms=[], **sizes
    )
    assert status("quota", observed) == expected


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ((1, 9, 5), "ok"),
        ((1, 8, 4), "ok"),
        ((2, 9, 4), "ok"),
        (None, "ok"),
        ((1, 9, 4), "critical"),
    ],
)
def test_equal_applied_indexes_need_equal_revisions(state: Any, expected: str) -> None:
    others = (member(name, applied=AppliedState(1, 9, 5)) for name in "ab")
    assert (
        status("quorum", *others, member("c", applied=state and AppliedState(*state))) == expected
    )


@pytest.mark.parametrize(("automatic", "expected"), [("true", "ok"), ("false", "warning")])
def test_free_space_needs_no_action_with_auto_defrag(automatic: str, expected: str) -> None:
    sizes = {"db_bytes": 99, "db_in_use_bytes": 10, "quota_bytes": 100}
    assert status("fragmentation", member(flags={"auto-defrag": automatic}, **sizes)) == expected


def test_without_credentials() -> None:
    assert without_credentials("see https://u:p/@x@h:1 or u:p@h") == "see https://h:1 or h"
