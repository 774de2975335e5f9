"""The `usage` check of `kvstore doctor`."""

from __future__ import annotations

import gzip
from typing import Any

import pytest

from kvstore.client.quotas import Usage
from kvstore.extensions.doctor.checks import run_checks, status_of
from kvstore.extensions.doctor.findings import Finding
from kvstore.extensions.doctor.observations import ClusterObservation, MetricSamples
from kvstore.extensions.doctor.report import as_bundle
from tests.unit.extensions.doctor.test_checks import member


def row(name: str = "job", kind: str = "user", **fields: Any) -> Usage:
    used = {each: fields.pop(each, 0) for each in ("bytes", "keys", "leases", "watches", "rate")}
    on_one_member = {each: used[each] for each in ("watches", "rate")}
    return Usage(kind, name, {}, used, on_one_member, 0, 0, 0, False, ())._replace(**fields)


def cluster_of(*rows: Usage, metrics: str = "", **fields: Any) -> ClusterObservation:
    members = [member(metrics=metrics, **{"has_diagnostics": True, **fields})]
    return ClusterObservation(0, members, has_member_list=True, usage=list(rows))


def findings(*rows: Usage, **fields: Any) -> list[Finding]:
    return run_checks(cluster_of(*rows, **fields))["usage"]


@pytest.mark.parametrize(
    ("usage", "message", "command"),
    [
        (
            row("a b", leases=1_000, unused_leases=1_000),
            "user 'a b': 1,000 leases have no keys",
            "lease revoke --owner 'a b' --unused",
        ),
        (
            row("", leases=1_000, unused_leases=1_000),
            "clients without a user: 1,000 leases have no keys",
            "lease list --owner '' --unused",
        ),
        (
            row(watches=20_000),
            "user 'job': 20,000 watches are open",
            "quota set --of-user job --watches N",
        ),
        (
            row(rate=1_900),
            "user 'job': 1,900 requests/s, 95% of all",
            "quota set --of-user job --rate N",
        ),
        (
            row(rejected=3),
            "user 'job': a rate limit rejected 3 of its requests during the sample",
            "quota set --role ROLE --rate N",
        ),
        (
            row("pay", "namespace", keys=80, limits={"keys": 100}),
            "namespace 'pay': uses 80% of its limit on keys (100)",
            "quota set --namespace pay --keys N",
        ),
        (
            row("pay", "role", watches=50, limits={"watches": 50}),
            "role 'pay': uses 100% of its limit on watches (50 on each member)",
            "quota set --role pay --watches N",
        ),
    ],
)
def test_a_warning_names_the_subject_and_a_command(
    usage: Usage, message: str, command: str
) -> None:
    (finding,) = findings(usage, row("other", rate=100))
    assert (finding.severity, finding.message) == ("warning", message)
    assert f"`kvstore {command}`" in finding.remedy


@pytest.mark.parametrize(("owner", "caller"), [("", ""), ("app", "app"), ("", "app")])
def test_many_instances_with_heartbeats_and_watchers_are_healthy(owner: str, caller: str) -> None:
    rows = {name: {} for name in (owner, caller)}
    rows[owner] |= {"leases": 10_100, "unused_leases": 100}
    rows[caller] |= {"watches": 50_000, "rate": 4_000}
    users = [row(name, **fields) for name, fields in rows.items()]
    assert findings(*users, metrics="kvstore_service_instances 10000") == []


def test_users_that_share_the_load_or_stay_within_their_limits_are_healthy() -> None:
    assert findings(*(row(name, rate=2_000) for name in "abc")) == []
    limits = {"rate": 5_000, "watches": 50_000}
    assert findings(row(rate=3_000, watches=20_000, limits=limits)) == []


@pytest.mark.parametrize(("delayed", "severity"), [(7, "info"), (8, "warning")])
def test_clients_without_a_user_flood_only_an_overloaded_member(
    delayed: int, severity: str
) -> None:
    name = "kvstore_fair_share_delayed_requests_total"
    before = MetricSamples(f"{name} 7")
    (finding,) = findings(row("", rate=3_000), metrics=f"{name} {delayed}", earlier_metrics=before)
    assert finding.severity == severity


def test_the_fullest_of_many_quotas_are_listed() -> None:
    rows = [row(f"n{it}", "namespace", keys=it, limits={"keys": 1_000}) for it in range(1_000)]
    first, *others, last = findings(*rows)
    assert (first.message.split(":")[0], len(others)) == ("namespace 'n999'", 9)
    assert last.message.startswith("and 190 more")


def test_partial_usage_is_not_health() -> None:
    assert status_of(findings(row(missing_members=("b",)))) == "unknown"
    assert status_of(findings(row(), has_diagnostics=None)) == "unknown"


def test_a_bundle_has_the_findings_without_names() -> None:
    labels = '{kind="user",name="CANARY",resource="leases"}'
    metrics = f"kvstore_usage{labels} 1000\nkvstore_usage_limit{labels} 1000\nkvstore_leases 1000"
    leak = row("CANARY", leases=1_000, unused_leases=1_000, limits={"leases": 1_000})
    bundle = gzip.decompress(as_bundle(cluster_of(leak, metrics=metrics), ()))
    assert b"CANARY" not in bundle
    assert b"user '(user 1)': 1,000 leases have no keys" in bundle
    assert b"kvstore_leases 1000" in bundle
