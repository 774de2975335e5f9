"""HTML status page that lists applications, their instances and self-preservation state."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from html import escape
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.extensions.eureka.lists import ListCache
from kvstore.extensions.eureka.model import to_eureka
from kvstore.extensions.eureka.registry_view import Application, ListedInstance
from kvstore.extensions.eureka.request import EurekaRequest
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.registry.authorization import may_read

PAGE_IDS_MAX: Final = 20
"""Maximum number of instance IDs per application and status on the status page."""

_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'",
    "X-Content-Type-Options": "nosniff",
}
_STYLE: Final = (
    "body{font:16px/1.5 system-ui,sans-serif;margin:2rem auto;max-width:60rem;padding:0 1rem}"
    "table{border-collapse:collapse;width:100%}td,th{border-bottom:1px solid #ccc;padding:.4rem;"
    "text-align:left;vertical-align:top}.held{background:#fff3cd;padding:.5rem 1rem}"
    ".other{color:#b00020}"
)


class StatusPage:
    """One member's status page."""

    def __init__(self, context: ExtensionContext, lists: ListCache) -> None:
        self._member = context.member
        self._registry = context.registry
        self._lists = lists

    async def show(self, req: EurekaRequest) -> Response:
        """GET /"""
        state = await self._lists.newest()
        readable = [
            each
            async for each in time_sliced(state.applications.values())
            if may_read(req.permissions, each.service)
        ]
        parts = [*self._head(req), "<table><tr><th>Application<th>Instances"]
        async for application in time_sliced(sorted(readable, key=lambda each: each.name)):
            parts += _row(application)
        parts.append("</table>" if readable else "</table><p>No applications are registered.")
        return Response(body="\n".join(parts).encode(errors="replace"), headers=_HEADERS)

    def _head(self, req: EurekaRequest) -> Iterator[str]:
        name = escape(self._member.name)
        yield f"<!doctype html><html lang=en><meta charset=utf-8><title>{name}: services</title>"
        yield f"<style>{_STYLE}</style><h1>Services</h1>"
        leader = (
            ""
            if self._member.leader_id
            else (" No leader is reachable: reads are still served, but registrations fail.")
        )
        yield f"<p>Member <b>{name}</b>.{leader}"
        for service, note in sorted(self._registry.self_preservation.items()):
            if service.namespace == DEFAULT_NAMESPACE and may_read(req.permissions, service):
                yield _self_preservation_notice(service.service, note.fields)


def _self_preservation_notice(service: str, fields: Mapping[str, object]) -> str:
    silent, of, until = (escape(str(fields.get(name, "?"))) for name in ("silent", "of", "until"))
    return (
        f"<p class=held>Self-preservation is active: {silent} of {of} instances of "
        f"<b>{escape(service)}</b> missed their heartbeats together. This suggests a network "
        f"failure, so their status is held until {until}."
    )


def _row(application: Application) -> Iterator[str]:
    yield f"<tr><td>{escape(application.name)}<td>"
    by_status: dict[str, list[ListedInstance]] = {}
    for listed in application.instances.values():
        by_status.setdefault(listed.status, []).append(listed)
    for status, group in sorted(by_status.items(), reverse=True):
        named = ", ".join(map(_link, group[:PAGE_IDS_MAX]))
        more = f", and {len(group) - PAGE_IDS_MAX} more" if len(group) > PAGE_IDS_MAX else ""
        kind = "up" if status == "UP" else "other"
        yield f"<div><b class={kind}>{escape(status)} ({len(group)})</b> {named}{more}</div>"


def _link(listed: ListedInstance) -> str:
    """Returns an instance's ID, linked to its status page if it has one."""
    record = to_eureka(listed.entry.valid_instance)
    id_ = escape(record["instanceId"])
    url = record.get("statusPageUrl", "")
    if not url.startswith(("http://", "https://")):
        return id_
    return f'<a href="{escape(url)}" rel=noreferrer>{id_}</a>'
