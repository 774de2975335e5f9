"""Formats the results as text, as JSON and as a bundle for bug reports."""

from __future__ import annotations

import io
import json
import tarfile
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any, Final

from kvstore.base.sanitize import escape_unprintable
from kvstore.base.versions import build_id
from kvstore.extensions.doctor.checks import Results, run_checks, status_of
from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation
from kvstore.extensions.doctor.redaction import without_credentials

_NAMING: Final = ("kvstore_usage{", "kvstore_usage_limit{")
"""The samples whose labels name users, roles, namespaces and prefixes."""


def overall_status(results: Results) -> str:
    """Returns the worst status of any check."""
    return status_of([each for findings in results.values() for each in findings])


def as_text(results: Results) -> str:
    """Returns one section per check. Identical findings of several members share a line."""
    return "\n".join(map(escape_unprintable, _lines(results)))


def _lines(results: Results) -> Iterator[str]:
    for name, findings in results.items():
        yield f"{status_of(findings).upper():<9}{name}"
        grouped: dict[tuple[str, str, str], list[str]] = {}
        for each in findings:
            grouped.setdefault((each.severity, each.message, each.remedy), []).append(each.member)
        remedies = [remedy for _, _, remedy in grouped]
        for number, ((severity, message, remedy), members) in enumerate(grouped.items(), 1):
            label = "not checked: " if severity == "unknown" else ""
            subject = ", ".join(filter(None, members))
            yield f"{'':<11}{label}{subject + ': ' if subject else ''}{message}"
            if remedy and remedies[number : number + 1] != [remedy]:
                yield f"{'':<13}Remedy: {remedy}"
    counts = Counter(map(status_of, results.values()))
    yield ""
    yield "Checks: " + ", ".join(
        f"{counts[each]} {each}" for each in ("critical", "warning", "unknown", "ok")
    )


def as_json(cluster: ClusterObservation, results: Results) -> str:
    """Returns the findings, and the observations behind them except for the metrics."""
    prefixes = cluster.prefixes
    document = {
        "status": overall_status(results),
        "time": cluster.time,
        "doctor_version": build_id(),
        "checks": {
            name: {"status": status_of(findings), "findings": [each._asdict() for each in findings]}
            for name, findings in results.items()
        },
        "members": [_member(each) for each in cluster.members],
        "prefixes": None if prefixes is None else [each._asdict() for each in prefixes],
        "space": cluster.space,
        "usage": None if cluster.usage is None else [each._asdict() for each in cluster.usage],
    }
    return json.dumps(document, indent=2)


def _member(member: MemberObservation) -> dict[str, Any]:
    fields = {name: value for name, value in vars(member).items() if not name.endswith("metrics")}
    if member.clients is not None:
        fields["clients"] = [each._asdict() for each in member.clients]
    fields["applied"] = member.applied and member.applied._asdict()
    fields["backup"] = member.backup and member.backup._asdict()
    return {"responds": member.responds, **fields}


def _without_backup_error(member: MemberObservation) -> MemberObservation:
    """The error can quote the destination and the key file, which are redacted flags."""
    if member.backup is None or not member.backup.error:
        return member
    return replace(member, backup=member.backup._replace(error="<redacted>"))


def as_bundle(cluster: ClusterObservation, skip: Collection[str]) -> bytes:
    """Returns a gzipped tar archive, in which users, roles, namespaces and prefixes are
    numbered or omitted. Even a prefix can contain a secret."""
    if cluster.prefixes is not None:
        numbered = [
            each._replace(prefix=each.prefix and f"(prefix {number})", writers=())
            for number, each in enumerate(cluster.prefixes, 1)
        ]
        cluster = replace(cluster, prefixes=numbered)
    if cluster.usage is not None:
        rows = [
            each._replace(name=each.name and f"({each.kind} {number})")
            for number, each in enumerate(cluster.usage, 1)
        ]
        cluster = replace(cluster, usage=rows)
    cluster = replace(cluster, members=list(map(_without_backup_error, cluster.members)))
    results = run_checks(cluster, skip)
    files = {"report.txt": as_text(results) + "\n", "report.json": as_json(cluster, results) + "\n"}
    for number, member in enumerate(cluster.members, 1):
        if member.metrics:
            lines = [it for it in member.metrics.text.split("\n") if not it.startswith(_NAMING)]
            files[f"metrics-{number}.txt"] = "\n".join(map(without_credentials, lines))
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in files.items():
            data = text.encode()
            entry = tarfile.TarInfo(f"kvstore-doctor/{name}")
            entry.size, entry.mtime = len(data), int(cluster.time)
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()
