"""Checks of what users and namespaces use: leaks, floods and their quotas."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvstore.cli.go_format import size
from kvstore.extensions.doctor.findings import Finding, Findings, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation

if TYPE_CHECKING:
    from kvstore.client.quotas import Usage

_UNUSED_LEASES: Final = 1_000
_WATCHES: Final = 10_000
_WATCHES_PER_INSTANCE: Final = 10
"""Added to `_WATCHES`, because each instance may watch the services that it calls."""
_FLOOD_REQUESTS_PER_S: Final = 1_000
_RENEWALS_PER_S: Final = 1.0
"""The requests that each lease with keys may cause, such as the heartbeats of an instance."""
_NEARLY_FULL: Final = 0.8
_LISTED: Final = 10
_FIND_HOSTS: Final = "Find their hosts in the `clients` check. Quotas require authentication."


def usage(cluster: ClusterObservation) -> Findings:
    """Names the users that leak or flood, and the quotas that are nearly or fully used."""
    rows = cluster.usage
    if rows is None:
        reason = cluster.usage_error or cluster.responding[0].errors.get("status")
        yield Finding("unknown", "", f"cannot read the usage: {reason or 'no voter has a leader'}")
        return
    # Like the diagnostics, the usage of other users requires the root role.
    if not any(each.has_diagnostics for each in cluster.responding):
        yield not_checked(cluster.responding[0], "the usage of all users", "diagnostics")
    if rows and (missing := ", ".join(rows[0].missing_members)):
        yield Finding("unknown", "", f"the watches and requests of {missing} are missing")
    users = [each for each in rows if each.kind == "user"]
    for findings in (
        _leaked_leases(users),
        _many_watches(cluster, users),
        _floods(cluster, users),
        _rejections(users),
        _full_quotas(rows),
    ):
        yield from _first(list(findings))


def _first(findings: Sequence[Finding]) -> Findings:
    """Shortens a list of similar findings that starts with the worst."""
    yield from findings[:_LISTED]
    if more := len(findings[_LISTED:]):
        yield Finding("info", "", f"and {more:,} more, which `kvstore usage` lists")


def _leaked_leases(users: Sequence[Usage]) -> Findings:
    for user in sorted(users, key=lambda each: -each.unused_leases):
        if user.unused_leases >= _UNUSED_LEASES:
            selection = f"--owner {shlex.quote(user.name)} --unused"
            yield Finding(
                "warning",
                "",
                f"{_subject(user)}: {user.unused_leases:,} leases have no keys",
                f"List them with `kvstore lease list {selection}`. If they have leaked, run "
                f"`kvstore lease revoke {selection}`.",
            )


def _many_watches(cluster: ClusterObservation, users: Sequence[Usage]) -> Findings:
    """A user with a limit on watches is compared only with that."""
    instances = max(it.metrics.value("kvstore_service_instances") or 0 for it in cluster.responding)
    threshold = _WATCHES + _WATCHES_PER_INSTANCE * instances
    for user in sorted(users, key=lambda each: -each.used["watches"]):
        if user.used["watches"] >= threshold and "watches" not in user.limits:
            message = f"{_subject(user)}: {user.used['watches']:,.0f} watches are open"
            remedy = f"Restart the clients that leak watches. {_limiting(user, 'watches')}"
            yield Finding("warning", "", message, remedy)


def _floods(cluster: ClusterObservation, users: Sequence[Usage]) -> Findings:
    """Reports a user without a rate limit that sends most requests, not counting renewals."""
    total = sum(each.used["rate"] for each in users)
    # Any user may be renewing the leases that have no owner.
    unowned = sum(_leases_with_keys(each) for each in users if not each.name)
    for user in users:
        rate = user.used["rate"]
        leases = unowned + (_leases_with_keys(user) if user.name else 0)
        is_busy = rate - _RENEWALS_PER_S * leases >= _FLOOD_REQUESTS_PER_S
        if is_busy and rate > total / 2 and "rate" not in user.limits:
            # The clients without a user may be all clients, so their share alone shows no fault.
            is_flood = bool(user.name) or any(map(_is_overloaded, cluster.responding))
            message = f"{_subject(user)}: {rate:,.0f} requests/s, {rate / total:.0%} of all"
            if is_flood:
                yield Finding("warning", "", message, _limiting(user, "rate"))
            else:
                yield Finding("info", "", message)


def _leases_with_keys(user: Usage) -> float:
    return user.used["leases"] - user.unused_leases


def _is_overloaded(member: MemberObservation) -> bool:
    """Returns whether requests had to wait for their client's fair share during the sample."""
    name = "kvstore_fair_share_delayed_requests_total"
    before, after = member.earlier_metrics.value(name), member.metrics.value(name)
    return before is not None and after is not None and after > before


def _rejections(users: Sequence[Usage]) -> Findings:
    for user in sorted(users, key=lambda each: -each.rejected):
        if user.rejected:
            command = "`kvstore quota set --role ROLE --rate N`"
            if "rate" in user.limits:
                command = _set_quota(user, "rate")
            yield Finding(
                "warning",
                "",
                f"{_subject(user)}: a rate limit rejected {user.rejected:,} of its requests "
                "during the sample",
                f"Send fewer requests, or raise the limit with {command}.",
            )


def _full_quotas(rows: Sequence[Usage]) -> Findings:
    limits = [(row.fraction(resource), row, resource) for row in rows for resource in row.limits]
    for fraction, row, resource in sorted(limits, key=lambda each: -each[0]):
        if fraction >= _NEARLY_FULL:
            limit = row.limits[resource]
            amount = size(limit) if resource == "bytes" else f"{limit:,}"
            amount += " on each member" if resource in row.on_one_member else ""
            yield Finding(
                "warning",
                "",
                f"{_subject(row)}: uses {fraction:.0%} of its limit on {resource} ({amount})",
                f"Reduce the usage, or raise the limit with {_set_quota(row, resource)}.",
            )


def _subject(row: Usage) -> str:
    return f"{row.kind} {row.name!r}" if row.name else "clients without a user"


def _limiting(user: Usage, resource: str) -> str:
    return f"Set a limit with {_set_quota(user, resource)}." if user.name else _FIND_HOSTS


def _set_quota(row: Usage, resource: str) -> str:
    option = "of-user" if row.kind == "user" else row.kind
    return f"`kvstore quota set --{option} {shlex.quote(row.name)} --{resource} N`"
