"""Copies Consul's key-value pairs with their flags, and its prepared queries.

Sessions are not copied. Locks are therefore dropped, and so is whatever a session would delete.
"""

from __future__ import annotations

import json
import posixpath
from base64 import b64decode
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import quote

from kvstore.agent.importer.http_client import SourceClient
from kvstore.agent.importer.importer import run_rounds
from kvstore.agent.importer.source import SourceError
from kvstore.cli.service_output.import_report import ImportReporter
from kvstore.cli.service_output.present import print_notes
from kvstore.client.aio import AsyncClient
from kvstore.extensions.consul.importer.catalog import INDEX, wait_for_change
from kvstore.extensions.consul.importer.records import RecordCopies, if_permitted
from kvstore.extensions.consul.model.keys import NOTES, ConsulEntry, key_text
from kvstore.extensions.consul.model.prepared_queries import QUERIES, Query, lookup_name, read_query
from kvstore.model.names import ValidationError
from kvstore.store.statemachine.consul.records import RELEASE

_TOP_LEVEL: Final = "/v1/kv/?recurse&keys&separator=/"
"""A short list whose index changes with every key."""
_QUERY_LIST: Final = "/v1/query"
_DENIED, _NOT_FOUND = 403, 404
_UNADDRESSABLE: Final = (301, 307, 400)
"""The statuses for keys that no URL can address, such as `a//b`."""
_REASONS: Final = {
    "differs": "written or deleted in kvstore; not overwritten",
    "kept": "no longer visible at the source, for lack of permission",
    "rejected": "too large; raise the members' --max-request-bytes",
    "left out": "held by a session that would delete it, or that the source token cannot read",
}
"""The outcomes that recur in every round."""


class KeyCopyResult(NamedTuple):
    """The result of copying keys."""

    copied: int
    same: int
    different: tuple[str, ...]
    """Keys that were skipped because they were written or deleted here."""
    outcomes: Mapping[str, str] = {}
    """The outcome by key."""


async def copy_keys(
    client: AsyncClient, http: SourceClient, prefix: str, *, dry_run: bool = False, origin: str = ""
) -> KeyCopyResult:
    """Copies all keys under `prefix`, the members' --consul-kv-prefix. Without an `origin`, keys
    are only created. Raises SourceError."""
    listed = (await http.get("/v1/kv/?recurse", accept=(_NOT_FOUND,))).data or ()
    sessions = (await http.get("/v1/session/list", accept=(_NOT_FOUND,))).data or ()
    entries, outcomes = {}, {}
    try:
        behaviors = {each["ID"]: each["Behavior"] for each in sessions}
        holders = {x["Key"].encode(): x["Session"] for x in listed if x.get("Session")}
        for each in listed:
            key = each["Key"].encode()
            if key in holders and behaviors.get(holders[key]) != RELEASE:
                outcomes[key] = "left out"
            else:
                entries[key] = ConsulEntry(key, b64decode(each["Value"] or ""), int(each["Flags"]))
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise SourceError(f"invalid key list from {http.base_url}: {error!r}") from None

    async def is_gone(key: bytes) -> bool:
        # A copy stays while it is unknown whether its session would delete it.
        return holders[key] in behaviors if key in holders else await _is_gone(http, "/v1/kv/", key)

    copies = RecordCopies(client, origin, prefix.encode(), NOTES, dry_run, marks=bool(origin))
    outcomes |= await copies.sync(entries, is_gone)
    by_name, counts = {key_text(k): v for k, v in outcomes.items()}, Counter(outcomes.values())
    different = tuple(name for name, outcome in by_name.items() if outcome == "differs")
    return KeyCopyResult(counts["copied"], counts["unchanged"], different, by_name)


@dataclass(slots=True)
class KeyImporter:
    """Copies keys and prepared queries. Each copy returns a path to watch and its index, and
    raises SourceError or EtcdError."""

    http: SourceClient
    client: AsyncClient
    reporter: ImportReporter
    origin: str
    prefix: str
    dry_run: bool
    _index: str | None = None
    """The source's index before the last complete copy of the keys."""

    async def follow(self) -> None:
        """Copies the keys until canceled. They have their own rounds, which may be long or fail, so
        that revocations and health changes never wait for them."""
        self.reporter.unfinished.add("keys")
        await run_rounds(
            self.copy,
            lambda: wait_for_change(self.http, _TOP_LEVEL, self._index or ""),
            print_notes,
            "keys",
        )

    async def copy(self) -> dict[str, str]:
        """Copies the keys."""
        index = (await self.http.get(_TOP_LEVEL, accept=(_NOT_FOUND,))).headers.get(INDEX, "")
        copy = partial(copy_keys, self.client, self.http, self.prefix, dry_run=self.dry_run)
        keys, is_first = None, self._index is None
        with if_permitted("keys are copied only once"):
            keys = await copy(origin=self.origin)
        if keys or is_first:
            self.reporter.report_keys((keys or await copy()).outcomes, _REASONS, totals=is_first)
        self._index = index
        return {_TOP_LEVEL: index}

    async def copy_queries(self) -> dict[str, str]:
        """Copies the prepared queries with their IDs."""
        response = await self.http.get(_QUERY_LIST, accept=(_NOT_FOUND,))
        with if_permitted("prepared queries are not imported"):
            await self._copy_queries({each["ID"].encode(): each for each in response.data or ()})
        return {_QUERY_LIST: response.headers.get(INDEX, "")}

    async def _copy_queries(self, listed: Mapping[bytes, Query]) -> None:
        copies = RecordCopies(self.client, self.origin, QUERIES, dry_run=self.dry_run)
        marks, originals = await copies.read_marks(), {}
        # The name of a copy is free, because this round renames or removes it.
        taken = {
            lookup_name(pair.value): id_
            for id_, pair in (await copies.read(QUERIES)).items()
            if not copies.owns(marks.get(id_), pair)
        }
        self.reporter.left_out["queries"] = []
        for id_, query in listed.items():
            try:
                originals[id_] = ConsulEntry(id_, json.dumps(convert_query(query)).encode())
                if taken.get(lookup_name(originals[id_].value), id_) != id_:
                    raise ValidationError("another query here has its name")
            except ValidationError as error:
                originals.pop(id_, None)
                name = f"query {query['Name'] or query['ID']}"
                self.reporter.report_once("left out", name, str(error))
                if not query.get("Session"):  # its owner creates it again
                    self.reporter.left_out["queries"].append(name)

        async def is_gone(id_: bytes) -> bool:
            return id_ in listed or await _is_gone(self.http, f"{_QUERY_LIST}/", id_)

        for id_, outcome in (await copies.sync(originals, is_gone)).items():
            name = f"query {listed.get(id_, {}).get('Name') or key_text(id_)}"
            if outcome != "unchanged":
                report = (
                    self.reporter.report_once if outcome in _REASONS else self.reporter.report_node
                )
                report(outcome, name, _REASONS.get(outcome, ""))


def convert_query(listed: Query) -> Query:
    """Returns a query as it is stored here. Raises ValidationError."""
    if listed.get("Session"):
        raise ValidationError("it ends with its session")
    # Later versions of Consul list empty fields that kvstore lacks.
    service = {name: value for name, value in listed["Service"].items() if value}
    return {"ID": listed["ID"], **read_query({**listed, "Service": service, "RaftIndex": None})}


async def _is_gone(http: SourceClient, path: str, name: bytes) -> bool:
    """Returns whether a record is deleted. A list hides what the token may not read, whereas this
    request is denied."""
    get = partial(http.get, accept=(_DENIED, _NOT_FOUND, *_UNADDRESSABLE))
    status = (await get(path + quote(name, safe=""))).status
    if status in _UNADDRESSABLE:  # the nearest key that has a URL shows the token's permission
        nearest = posixpath.normpath(b"/" + name).lstrip(b"/")
        return (await get(path + quote(nearest, safe=""))).status != _DENIED
    return status == _NOT_FOUND
