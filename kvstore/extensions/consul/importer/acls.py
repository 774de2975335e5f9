"""Copies Consul's policies, roles and tokens, with their IDs and secrets.

A copy's `Imported` field has the version of its original and the source's URL. Only copies are
changed or removed. A token is copied with all its policies or not at all, because a missing policy
may be the one that denies something. Tokens that were created here are never removed, so an
outdated copy of a policy or role suspends them until it is current again.

Copying takes several milliseconds per record. While following, it proceeds in slices, each of which
starts with the source's latest revocations.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from functools import cache
from hashlib import sha256
from typing import Any, Final
from uuid import NAMESPACE_OID, uuid5

from kvstore.agent.importer import limits
from kvstore.agent.importer.http_client import SourceClient
from kvstore.agent.importer.source import SourceError
from kvstore.cli.service_output.import_report import ImportReporter
from kvstore.cli.service_output.present import print_notes
from kvstore.client.aio import AsyncClient
from kvstore.client.call import Effect, Unary, as_is
from kvstore.errors import Code, EtcdError
from kvstore.extensions.consul.acl.access import ANONYMOUS_ID
from kvstore.extensions.consul.acl.rules import parse_rules
from kvstore.extensions.consul.acl.store import (
    DISABLED,
    HIDDEN,
    ID_FIELDS,
    LINK_FIELDS,
    RESERVED,
    Fields,
)
from kvstore.extensions.consul.http.body_fields import ACL_RECORDS, read
from kvstore.frontends.http.api_base import ApiError
from kvstore.pb import consul_pb2 as pb
from kvstore.store.statemachine.auth.acl import Access

type _Records = dict[str, dict[str, Fields]]
"""Records by kind and ID."""

_LISTS: Final = {"token": "/v1/acl/tokens", "role": "/v1/acl/roles", "policy": "/v1/acl/policies"}
"""In the order of reading and removal: a record precedes those that it links to."""
_DISABLED, _DENIED, _NOT_FOUND = 401, 403, 404
_UNUSABLE: Final = {
    Code.UNIMPLEMENTED: "connect to a current member with --listen-consul",
    Code.PERMISSION_DENIED: "run the import as a user with the root role",
    Code.FAILED_PRECONDITION: "",
}
"""The errors with which a cluster accepts no ACLs at all, and their remedies."""
_DIFFERENCES: Final = {
    ("ACLDefaultPolicy", "allow"): (
        "default_policy is allow in Consul, but kvstore denies whatever no rule allows; add "
        "policies to the tokens that rely on it, including the anonymous token"
    ),
    ("ACLEnableKeyListPolicy", True): (
        "enable_key_list_policy is set in Consul, but kvstore lets a token list all keys that it "
        "may read"
    ),
    ("ACLEnforceVersion8", False): (
        "acl_enforce_version_8 is off in Consul, but kvstore enforces node, session and agent rules"
    ),
    ("ACLDefaultPolicy", None): (
        "cannot read Consul's settings without agent:read; kvstore assumes that default_policy is "
        "deny and enable_key_list_policy is off"
    ),
}
_DELETED: Final = "Consul no longer returns it"
_ENTERPRISE: Final = {"namespace", "namespace_prefix", "partition", "partition_prefix", "sentinel"}
"""The settings of a policy that Consul Enterprise enforces and kvstore ignores."""
_NODE_NAMES: Final = (
    "node rules match an instance that registers directly with a member by its host's address "
    "instead of its name; run `kvstore agent run --listen-consul` on that host"
)


class AclImporter:
    """Makes the copies from one source match their originals."""

    def __init__(
        self,
        http: SourceClient,
        client: AsyncClient,
        reporter: ImportReporter,
        *,
        dry_run: bool,
        follow: bool = False,
    ) -> None:
        self._follow = follow
        self._http, self._client, self._reporter, self._dry_run = http, client, reporter, dry_run
        self._indexes: dict[str, str] = {}
        """The source's indexes at the last complete copy, by path."""
        self._warn = cache(print_notes)
        """Prints each warning once."""
        self._outcomes: dict[tuple[str, str], str] = {}
        """The first outcome of each record since the last complete copy, by kind and ID."""
        self._visited: dict[tuple[str, str], str] = {}
        """For each record that this slice has handled, its name if it is left out, or else ""."""
        self._datacenters = "", ""
        """The names of the source's datacenter and this one."""

    async def copy(self) -> dict[str, str]:
        """Returns the paths to watch and their indexes. Raises SourceError or EtcdError."""
        indexes = await self._copy_slice()
        # The first instances appear only when their clients' tokens work.
        while indexes is None and not self._indexes:
            indexes = await self._copy_slice()
        # A query with index 0 does not block, so the next round follows immediately.
        return dict.fromkeys(self._indexes, "0") if indexes is None else indexes

    async def _copy_slice(self) -> dict[str, str] | None:
        """Like `copy`, but returns None if records remain."""
        started_at = asyncio.get_running_loop().time()
        source, indexes = {}, {}
        for kind, path in _LISTS.items():
            try:
                response = await self._http.get(path, accept=(_DISABLED, _DENIED, _NOT_FOUND))
            except SourceError as error:
                if "legacy mode" not in str(error):
                    raise
                self._warn("ACLs are not imported: upgrade all Consul servers to 1.4 or later")
                return {}
            if response.status == _DENIED:
                self._warn("ACLs are not imported: use a source token with acl:write")
            if response.status in (_DISABLED, _DENIED, _NOT_FOUND):
                return {}
            source[kind] = {each[ID_FIELDS[kind]]: each for each in response.data or ()}
            indexes[path] = response.headers.get("X-Consul-Index", "")
        try:
            if indexes != self._indexes and not await self._reconcile(source, started_at):
                return None
            self._indexes = indexes
        except EtcdError as error:
            if error.code not in _UNUSABLE:
                raise
            self._warn(f"ACLs are not imported: {_UNUSABLE[error.code] or error.message}")
        return indexes

    async def _reconcile(self, source: _Records, started_at: float) -> bool:
        """Returns False if the slice is over before all records are copied."""
        local: _Records = {}
        for kind in _LISTS:
            listed = await self._call(kind)
            local[kind] = {each[ID_FIELDS[kind]]: each for each in map(json.loads, listed.records)}
        clock = asyncio.get_running_loop().time
        slice_s = max(limits.ACL_SLICE_S, (clock() - started_at) * limits.ROUND_DELAY_FACTOR)
        # Revocations come first, so that no failure delays them.
        await self._remove_missing("token", source, local)
        await self._compare_settings(listed.datacenter)
        # The rules of a legacy token become a policy.
        for id_, token in source["token"].items():
            if token.pop("Legacy", False):
                policy_id = str(uuid5(NAMESPACE_OID, id_))
                source["policy"][policy_id] = {
                    "Name": f"legacy-{id_}",
                    "Legacy": id_,
                    "ModifyIndex": token["ModifyIndex"],
                }
                token["Policies"] = [*(token.get("Policies") or ()), {"ID": policy_id}]
        self._visited.clear()
        deadline, handled = clock() + slice_s, len(self._outcomes)
        records = [(kind, id_) for kind in reversed(_LISTS) for id_ in source[kind]]
        # A change to an existing copy may be a revocation too.
        for kind, id_ in sorted(records, key=lambda each: each[1] not in local[each[0]]):
            if self._follow and clock() > deadline and len(self._outcomes) > handled:
                self._reporter.unfinished.add("ACLs")
                return False
            await self._visit(kind, id_, source, local)
        for kind in ("role", "policy"):
            await self._remove_missing(kind, source, local)
        if not self._indexes:
            self._reporter.report_totals(Counter(self._outcomes.values()), "ACLs: ")
        self._outcomes.clear()
        self._reporter.unfinished.discard("ACLs")
        self._reporter.left_out["ACLs"] = list(filter(None, self._visited.values()))
        return True

    async def _visit(self, kind: str, id_: str, source: _Records, local: _Records) -> bool:
        """Copies a record or leaves it out, once per slice. Returns whether it is copied."""
        if (kind, id_) not in self._visited:
            self._visited[kind, id_] = ""
            try:
                await self._copy(kind, id_, source, local)
            except (ValueError, ApiError) as error:
                # A token that was revoked during the copy locks out no one.
                if (kind, str(error)) != ("token", _DELETED):
                    self._visited[kind, id_] = _name(kind, id_, source[kind][id_])
                self._report("left out", kind, id_, source[kind][id_], str(error))
                before = local[kind].get(id_, {})
                # Only the anonymous token has the same ID in different Consul clusters.
                is_copy = self._is_own(before) if id_ == ANONYMOUS_ID else "Imported" in before
                if kind == "token" and is_copy:
                    await self._remove(kind, id_, before)
                elif is_copy:
                    self._warn(
                        f"all tokens with {_name(kind, id_, before)} are rejected until it is "
                        "copied or unlinked"
                    )
                    before["Imported"] = DISABLED + self._http.base_url
                    await self._write(kind, id_, before)
        return not self._visited[kind, id_]

    async def _compare_settings(self, datacenter: str) -> None:
        # Consul lists its own datacenter first.
        self._datacenters = (await self._http.get("/v1/catalog/datacenters")).data[0], datacenter
        agent = await self._http.get("/v1/agent/self", accept=(_DENIED,))
        settings = (agent.data or {}).get("DebugConfig", {})
        settings |= settings.get("ACLResolverSettings", {})
        for (name, value), text in _DIFFERENCES.items():
            if settings.get(name) == value:
                self._warn(text)

    async def _copy(self, kind: str, id_: str, source: _Records, local: _Records) -> None:
        """Copies one record. Raises ValueError if it cannot have the same effect here."""
        if kind == "policy" and id_.startswith(RESERVED):
            return
        record, before = dict(source[kind][id_]), local[kind].get(id_, {})
        for linked, field in LINK_FIELDS.items():
            links = [each["ID"] for each in record.pop(field, None) or ()]
            for each in filter(source[linked].__contains__, links):
                if not await self._visit(linked, each, source, local):
                    raise ValueError(f"its {linked} {source[linked][each]['Name']} is left out")
                record.setdefault(field, []).append({"ID": each})
        if id_ == ANONYMOUS_ID:
            if not _grants(record) and not self._is_own(before):
                return
            if _grants(before) and not self._is_own(before):
                raise ValueError("it has other permissions here, which are not overwritten")
        elif before and "Imported" not in before:
            raise ValueError("its ID is in use here")
        # The rules of a policy are checked again when its acceptance changes.
        is_accepted = self._reporter.accepts(_name(kind, id_, record))
        state = [record, is_accepted] if kind == "policy" else record
        version = sha256(json.dumps(state, sort_keys=True).encode()).hexdigest()[:16]
        record["Imported"] = f"{version} {self._http.base_url}"
        if before.get("Imported") == record["Imported"]:
            self._outcomes.setdefault((kind, id_), "unchanged")
            return
        if record.pop("AuthMethod", ""):
            self._warn("tokens from auth methods are copied, but clients cannot log in to kvstore")
        record |= await self._unlisted_fields(kind, id_, before, record)
        read(ACL_RECORDS[kind], record)
        self._check_datacenters(record)
        if kind != "token":
            await self._claim_name(kind, id_, record["Name"], local[kind])
        await self._write(kind, id_, record)
        local[kind][id_] = record
        self._report("changed" if before else "copied", kind, id_, record)

    async def _unlisted_fields(self, kind: str, id_: str, before: Fields, record: Fields) -> Fields:
        """Reads what Consul's lists omit: a policy's rules or a token's secret."""
        if kind == "role":
            return {}
        legacy = record.pop("Legacy", "")
        path = f"/v1/acl/rules/translate/{legacy}" if legacy else f"/v1/acl/{kind}/{id_}"
        data = (await self._http.get(path, accept=(_DENIED, _NOT_FOUND), text=bool(legacy))).data
        if data is None:
            raise ValueError(_DELETED)
        if kind == "policy":
            rules, ignored = parse_rules(text := data if legacy else data["Rules"])
            name, settings = _name(kind, id_, record), ", ".join(dict.fromkeys(ignored))
            if _ENTERPRISE & set(map(str.lower, ignored)) and not self._reporter.accepts(name):
                raise ValueError(
                    f"these settings have no effect in kvstore: {settings:.200}; move the rules "
                    "to the top level, or use --accept to copy it as it is"
                )
            if ignored:
                self._warn(f"these settings of {name} have no effect in kvstore: {settings:.200}")
            if any(x.name and x.resource == "node" and x.access != Access.WRITE for x in rules):
                self._warn(_NODE_NAMES)
            return {"Rules": text}
        # A copy keeps its secret, unless the accessor now belongs to another token.
        has_secret = id_ == ANONYMOUS_ID or before.get("CreateTime") == record["CreateTime"]
        if data["SecretID"] == HIDDEN and not has_secret:
            raise ValueError("its secret is hidden; use a source token with acl:write")
        return {"SecretID": data["SecretID"]}

    def _check_datacenters(self, record: Fields) -> None:
        there, here = self._datacenters
        identities = (record.get("ServiceIdentities") or []) + (record.get("NodeIdentities") or [])
        for each in (record, *identities):
            names = each.get("Datacenters") or [each.get("Datacenter")]
            if (there in names) != (here in names):
                raise ValueError(
                    f"it applies in only one of {there} and {here}; start the members with "
                    f"--datacenter={there}"
                )

    async def _claim_name(self, kind: str, id_: str, name: str, local: dict[str, Fields]) -> None:
        """Renames an outdated copy that has this name. Deleting it would drop its rules before its
        tokens are updated."""
        for other_id, other in local.items():
            if other_id != id_ and other["Name"].lower() == name.lower():
                if not self._is_own(other):
                    raise ValueError(f"another {kind} here has this name; rename one of them")
                state = DISABLED if other["Imported"].startswith(DISABLED) else "outdated "
                other |= {"Name": other_id, "Imported": state + self._http.base_url}
                await self._write(kind, other_id, other)

    async def _remove_missing(self, kind: str, source: _Records, local: _Records) -> None:
        for id_ in sorted(local[kind].keys() - source[kind].keys()):
            if self._is_own(record := local[kind][id_]):
                await self._remove(kind, id_, record)
            elif "Imported" in record:
                self._report("kept", kind, id_, record, "imported from another URL")

    async def _remove(self, kind: str, id_: str, record: Fields) -> None:
        """Deletes a copy. The anonymous token only loses its permissions."""
        empty = {"Description": record["Description"], "Imported": f"empty {self._http.base_url}"}
        if record["Imported"] != empty["Imported"]:
            await self._write(kind, id_, empty if id_ == ANONYMOUS_ID else None)
            self._report("removed", kind, id_, record)

    def _is_own(self, record: Fields) -> bool:
        return str(record.get("Imported")).partition(" ")[2] == self._http.base_url

    async def _write(self, kind: str, id_: str, record: Fields | None) -> None:
        try:
            if not self._dry_run:
                await self._call(kind, id_, json.dumps(record) if record else "")
        except EtcdError as error:
            # Authentication errors have the same code.
            if error.code is Code.INVALID_ARGUMENT and error.message.startswith("consul: "):
                raise ValueError(error.message.removeprefix("consul: ")) from None
            raise

    async def _call(self, kind: str, id_: str = "", record: str = "") -> Any:
        request = pb.ImportAclRequest(kind=kind, id=id_, record=record)
        return await self._client.call(Unary.of(request, Effect.REPEATABLE, as_is))

    def _report(self, outcome: str, kind: str, id_: str, record: Fields, problem: str = "") -> None:
        """Prints a change, or a problem that is new."""
        self._outcomes.setdefault((kind, id_), outcome)
        report = self._reporter.report_once if problem else self._reporter.report_node
        report(outcome, _name(kind, id_, record), problem or record.get("Description", ""))


def _name(kind: str, id_: str, record: Fields) -> str:
    return f"{kind} {record.get('Name') or id_}"


def _grants(token: Fields) -> bool:
    fields = *LINK_FIELDS.values(), "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"
    return any(map(token.get, fields))
