"""Anti-entropy: makes the catalog's copy of the node equal to the local state.

One task writes the differences, each with the token of its definition. A blocking query reports
changes by others, such as a snapshot restore. Heartbeats keep `serfHealth` passing; if they stop,
the members mark the node's services as critical and invalidate its sessions.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import quote

from kvstore.agent.limits import HEARTBEATS_PER_TTL
from kvstore.agent.registration import RegistrationRejectedError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.local_agent.members import Members, NoMemberError
from kvstore.extensions.consul.local_agent.state import LocalCheck, LocalService, LocalState
from kvstore.extensions.consul.nodes import ALIVE, ConsulNode
from kvstore.extensions.consul.rows import Row, node_row
from kvstore.frontends.http.api_base import ApiError

_LOG = logging.getLogger(__name__)


class Tokens(NamedTuple):
    """The tokens that apply where a request or a definition has none."""

    default: str
    """For clients, and for what they register. They never get the other two."""
    agent: str
    files: str


class CatalogSync:
    """Keeps one node registered."""

    def __init__(
        self, state: LocalState, members: Members, node: ConsulNode, tokens: Tokens, ttl_s: int
    ) -> None:
        self.node, self.tokens = node, tokens
        self.datacenter = ""
        self.is_leaving = False
        """Whether the services are withdrawn from the catalog."""
        self.has_joined = False
        """Whether this process has registered the node."""
        self._state, self._members, self._ttl_s = state, members, ttl_s
        self._name = quote(node.name, safe="")
        self._services: dict[str, Row] = {}
        self._checks: dict[str, Row] = {}
        """What the catalog has, as far as the agent knows."""
        self._service_tokens: dict[str, str] = {}
        self._check_owners: dict[str, str] = {}
        """What this process has written, which the agent token may be unable to read."""
        self._is_outdated = True
        self._outputs_due = 0.0
        self._next_pass = asyncio.Event()
        self._problems: set[str] = set()
        self._last_error = ""
        self._logged: set[str] = set()

    async def flush(self) -> None:
        """Waits briefly for the catalog, so that a client finds what it has just registered."""
        self._state.notify()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._next_pass.wait(), limits.SYNC_WAIT_S)

    async def run(self) -> None:
        """Runs until canceled. Raises RegistrationRejectedError."""
        await self._wait_for_first_results()
        delay_s = limits.RETRY_S
        while True:
            changed, done = self._state.changed, self._next_pass
            self._next_pass, self._problems = asyncio.Event(), set()
            longest_s = limits.SYNC_INTERVAL_MAX_S
            try:
                await self._reconcile()
            except ApiError as error:
                problem = f"cannot register node {self.node.name!r}: {error.text}"
                if error.status == HTTPStatus.FORBIDDEN and not self.has_joined:
                    raise RegistrationRejectedError(
                        f"{problem}; set acl.tokens.agent or --token to a token with node:write"
                    ) from None
                self._problems.add(problem)
                longest_s = limits.SYNC_INTERVAL_MIN_S
            done.set()
            for problem in self._problems - self._logged:
                _LOG.warning("%s; retrying", problem)
            if self._logged and not self._problems:
                _LOG.info("the catalog is up to date again")
            self._logged = self._problems
            self._is_outdated |= bool(self._problems)
            delay_s = min(2 * delay_s, longest_s) if self._problems else limits.RETRY_S
            with suppress(TimeoutError):
                await asyncio.wait_for(changed.wait(), delay_s if self._problems else None)

    async def _wait_for_first_results(self) -> None:
        """Keeps a restart from reporting healthy services as critical."""
        checks = self._state.checks.values()
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.SYNC_INTERVAL_MIN_S):
                while any(
                    each.probe and each.status == "critical" and not each.output for each in checks
                ):
                    await self._state.changed.wait()

    async def watch(self) -> None:
        """Starts a comparison whenever the node changes in the catalog, and periodically."""
        index, wait_s = "0", limits.SYNC_INTERVAL_MAX_S
        while True:
            path = f"health/node/{self._name}?index={index}&wait={wait_s}s"
            with suppress(ApiError):  # the comparison reports it
                _, index = await self._members.call("GET", path, self.tokens.agent, wait_s=wait_s)
            self._is_outdated = True
            self._state.notify()
            await asyncio.sleep(limits.SYNC_INTERVAL_MIN_S)

    async def send_heartbeats(self) -> None:
        """Runs until canceled. A node known to have failed waits for `run` to update it."""
        interval_s = self._ttl_s / HEARTBEATS_PER_TTL
        while True:
            due = time.monotonic() + interval_s
            if self.has_joined and self._is_alive():
                with suppress(ApiError):
                    await self._register_node()
            await asyncio.sleep(due - time.monotonic())

    async def leave(self) -> None:
        """Deregisters the node, which invalidates its sessions. The tasks must have ended."""
        try:
            await asyncio.wait_for(self._deregister({}, self.tokens.agent), limits.SYNC_WAIT_S)
        except (ApiError, TimeoutError) as error:
            _LOG.warning(
                "cannot deregister the node (%s); it will fail after %d s",
                str(error) or "timed out",
                self._ttl_s,
            )

    # ---- one pass --------------------------------------------------------------------------

    async def _reconcile(self) -> None:
        if self._is_outdated:
            self._is_outdated = False
            await self._read_catalog()
        if with_output := time.monotonic() > self._outputs_due:
            self._outputs_due = time.monotonic() + limits.OUTPUT_SYNC_S
        state = self._state
        outdated = [each for each in state.checks.values() if self._differs(each, with_output)]
        # The node's checks go first and removals last, so that nothing is briefly too healthy.
        for check in outdated:
            if not check.service_id:
                await self._write_checks(f"check {check.id!r}", {}, [check], self._tokens_of(check))
        owners = {each.service_id for each in outdated}
        for id_ in () if self.is_leaving else list(state.services):
            if service := state.services.get(id_):
                await self._write_service(id_, service, id_ in owners)
        await self._remove_others()
        if not (self.has_joined and self._is_alive()):
            await self._register_node()

    def _is_alive(self) -> bool:
        return self._checks.get(ALIVE, {}).get("Status") == "passing"

    async def _read_catalog(self) -> None:
        call, token = self._members.call, self.tokens.agent
        if not self.datacenter:
            self.datacenter = (await call("GET", "catalog/datacenters", token))[0][0]
        found, _ = await call("GET", f"catalog/node-services/{self._name}?consistent", token)
        checks, _ = await call("GET", f"health/node/{self._name}?consistent", token)
        found = found or {}
        self._services = {each["ID"]: each for each in found.get("Services") or ()}
        self._checks = {each["CheckID"]: each for each in checks}
        node = found.get("Node") or {}
        if node.get("ID") != self.node.id:
            for service in self._state.services.values():
                service.is_pending = True  # the catalog may have an imported copy
            await self._register_node()
        elif node["Address"] != self.node.address and self._is_alive():
            self.has_joined = False
            raise ApiError(
                HTTPStatus.CONFLICT,
                f"the agent at {node['Address']} has this name; stop it, or change --node",
            )
        for id_, service in self._state.services.items():
            if (
                service.row["EnableTagOverride"]
                and not service.is_pending
                and id_ in self._services
            ):
                service.row["Tags"] = self._services[id_]["Tags"]

    def _differs(self, check: LocalCheck, with_output: bool) -> bool:
        stored, row = self._checks.get(check.id, {}), _catalog_check(check)
        if stored.get("Output") and not with_output:
            del row["Output"]
        return not _includes(stored, row)

    def _tokens_of(self, check: LocalCheck) -> Sequence[str]:
        """Returns the tokens for a check of the node. It was authorized when it was added, so
        maintenance mode and failures must outlast the client's token."""
        is_own = check.from_file or check.is_maintenance
        token = check.fields.get("Token") or (self.tokens.agent if is_own else self.tokens.default)
        return (token,) if check.status == "passing" else (token, self.tokens.agent)

    def _is_unreported_failure(self, check: LocalCheck) -> bool:
        stored = self._checks.get(check.id, {}).get("Status")
        return check.status != "passing" and stored not in (check.status, "critical")

    async def _write_service(self, id_: str, service: LocalService, has_new_results: bool) -> None:
        token = service.fields["Token"] or (
            self.tokens.files if service.from_file else self.tokens.default
        )
        self._service_tokens[id_] = token
        # Results alone are sent without the service, whose tags may just have been overridden.
        is_current = not service.is_pending and _includes(self._services.get(id_, {}), service.row)
        if has_new_results or not is_current:
            body = {} if is_current else {"Service": service.row}
            checks = self._state.checks_of(id_)
            own_tokens = [each.fields.get("Token") for each in checks] if is_current else []
            tokens = token, *filter(None, own_tokens)
            if await self._write_checks(f"service {id_!r}", body, checks, tokens):
                self._services[id_], service.is_pending = dict(service.row), False
            elif any(map(self._is_unreported_failure, self._state.checks_of(id_))):
                # Its token may have expired. The agent's can remove a service, but not update it.
                await self._deregister({"ServiceID": id_}, token)

    async def _write_checks(
        self, what: str, body: Row, checks: Sequence[LocalCheck], tokens: Sequence[str]
    ) -> bool:
        # Members store the results one by one, so failures go first.
        rows = sorted(map(_catalog_check, checks), key=lambda row: row["Status"] != "critical")
        self._check_owners.update((each.id, each.service_id) for each in checks)
        body = {**body, "Address": self.node.address, "SkipNodeUpdate": True, "Checks": rows}
        written = await self._write("register", what, body, tokens)
        if not written and " is too large: " in self._last_error:  # the status matters most
            for row in rows:
                row["Output"] = "too large for the catalog; see /v1/agent/checks"
            written = await self._write("register", what, body, tokens)
        if written:
            self._checks.update((row["CheckID"], row) for row in rows)
        return written

    async def _remove_others(self) -> None:
        """Deregisters the services and checks that the local state does not have."""
        state, tokens = self._state, self._service_tokens
        for id_ in self._services.keys() | tokens.keys():
            is_gone = self.is_leaving or id_ not in state.services
            if is_gone and await self._deregister({"ServiceID": id_}, tokens.get(id_)):
                self._services.pop(id_, None)
                tokens.pop(id_, None)
        owners = {id_: row["ServiceID"] for id_, row in self._checks.items()} | self._check_owners
        for id_, owner in owners.items():
            if id_ == ALIVE or id_ in state.checks:
                continue
            if any(each.id not in self._checks for each in state.checks_of(owner)):
                continue  # its replacement is not registered yet
            went_with_service = owner and owner not in state.services
            if went_with_service or await self._deregister({"CheckID": id_}, tokens.get(owner)):
                self._checks.pop(id_, None)
                self._check_owners.pop(id_, None)

    async def _deregister(self, ids: Row, token: str | None) -> bool:
        tokens = (self.tokens.agent,) if token is None else (token, self.tokens.agent)
        what = repr(next(iter(ids.values()), self.node.name))
        return await self._write("deregister", what, {**ids, "AntiEntropy": True}, tokens)

    async def _write(self, verb: str, what: str, body: Row, tokens: Sequence[str]) -> bool:
        """Returns whether the catalog accepts the write with one of the tokens. One rejected
        definition must not hold up the others, so this raises only `NoMemberError`."""
        for token in dict.fromkeys(tokens):
            try:
                await self._members.call(
                    "PUT", f"catalog/{verb}", token, {**body, "Node": self.node.name}
                )
                return True
            except NoMemberError:
                raise
            except ApiError as error:
                self._last_error = error.text
        self._problems.add(f"cannot {verb} {what}: {self._last_error}")
        return False

    async def _register_node(self) -> None:
        node = self.node
        body = {
            "ID": node.id,
            "Node": node.name,
            "Address": node.address,
            "TaggedAddresses": node_row(node, "")["TaggedAddresses"],
            "NodeMeta": node.meta,
            "AgentTTL": f"{self._ttl_s}s",
        }
        await self._members.call("PUT", "catalog/register", self.tokens.agent, body)
        if not self.has_joined:
            _LOG.info("registered node %r with the address %s", node.name, node.address)
        self.has_joined = True
        self._checks[ALIVE] = {"Status": "passing", "ServiceID": ""}


def _includes(stored: Mapping[str, Any], row: Mapping[str, Any]) -> bool:
    return all(stored.get(name) == value for name, value in row.items())


def _catalog_check(check: LocalCheck) -> Row:
    return {
        "CheckID": check.id,
        "ServiceID": check.service_id,
        "Name": check.definition.name,
        "Notes": check.definition.notes,
        "Type": check.definition.kind,
        "Status": check.status,
        "Output": check.output,
    }
