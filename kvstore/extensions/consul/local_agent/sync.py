"""Anti-entropy: makes the catalog's copy of the node equal to the local state.

One task writes the differences, each with the token of its definition. A blocking query reports
changes by others, such as a snapshot restore. Heartbeats keep `serfHealth` passing; if they stop,
the members mark the node's services as critical and invalidate its sessions. They carry the node's
secret, so they outlast the agent's token. The secret also withdraws a service whose failure or
removal no token can report. While another agent has the node, nothing is written.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from kvstore.agent.limits import HEARTBEATS_PER_TTL
from kvstore.agent.registration import RegistrationRejectedError
from kvstore.base.backoff import Backoff
from kvstore.base.tasks import poll_until, wait_event
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import (
    ALIVE,
    ConsulNode,
    NameReservedError,
    is_agent_id,
)
from kvstore.extensions.consul.catalog.rows import Row, best, node_row, worst
from kvstore.extensions.consul.local_agent.members import Credential, Members, NoMemberError
from kvstore.extensions.consul.local_agent.state import (
    Deferred,
    LocalCheck,
    LocalService,
    LocalState,
    Removal,
    removal_of,
)
from kvstore.frontends.http.api_base import ApiError

_LOG = logging.getLogger(__name__)
_ADMISSION_POLL_S: Final = 0.01


class Tokens(NamedTuple):
    """The tokens that apply where a request or a definition has none."""

    default: str
    """For clients, and for what they register. They never get the other two."""
    agent: Credential
    files: Credential

    def of(self, definition: LocalService | LocalCheck) -> Credential:
        """Returns the token that registers a service, or a check of the node."""
        if isinstance(definition, LocalService):
            fallback = self.files if definition.from_file else self.default
        else:
            is_own = definition.from_file or definition.is_maintenance
            fallback = self.agent if is_own else self.default
        return definition.fields.get("Token") or fallback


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
        """Whether the node belongs to this process."""
        self.rejection = ""
        """Why the agent cannot have its node, or "" unless it was rejected."""
        self._clock = asyncio.get_running_loop().time
        self._has_tried = False
        """Whether the first attempt to get the node has ended."""
        self._held_until = 0.0
        """Until this time, no other agent can have taken the node."""
        self._is_catalog_unknown = True
        """Whether it is unknown what the catalog had before this process started."""
        self._state, self._members, self._ttl_s = state, members, ttl_s
        self._name = quote(node.name, safe="")
        self._stored_node: Row = {}
        self._services: dict[str, Row] = {}
        self._checks: dict[str, Row] = {}
        """What the catalog has, as far as the agent knows."""
        self._withdrawn: set[str] = set()
        """The local services that are known not to be in the catalog."""
        self._failed_keys: set[tuple[str, str]] = set()
        """The `Deferred.key` of everything that the current pass has failed to write."""
        self._is_outdated = True
        self._outputs_due = 0.0
        self._next_pass = asyncio.Event()
        self._problems: set[str] = set()
        self._logged: set[str] = set()

    async def flush(self) -> None:
        """Waits briefly for the catalog, so that a client finds what it has just registered."""
        self._state.notify()
        await wait_event(self._next_pass, limits.SYNC_WAIT_S)

    async def require_admission(self) -> None:
        """Raises `ApiError` if the node was rejected. At startup, waits until that is known, or
        until no member has responded. An agent that has had the node waits for no retries."""
        await poll_until(
            lambda: self._has_tried or (self._state.node_id and self._members.are_down),
            _ADMISSION_POLL_S,
        )
        if self.rejection:
            raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, self.rejection)

    async def run(self) -> None:
        """Runs until canceled. Raises RegistrationRejectedError."""
        backoff = Backoff(2 * limits.RETRY_S, limits.SYNC_INTERVAL_MAX_S)
        while True:
            changed, done = self._state.changed, self._next_pass
            self._next_pass, self._problems = asyncio.Event(), set()
            try:
                await self._reconcile()
            except ApiError as error:
                self._on_node_error(error)
                backoff.delay_s = min(backoff.delay_s, limits.SYNC_INTERVAL_MIN_S)
            finally:
                self._has_tried = True
            done.set()
            for problem in self._problems - self._logged:
                _LOG.warning("%s; retrying", problem)
            if self._logged and not self._problems:
                _LOG.info("the catalog is up to date again")
            self._logged = self._problems
            self._is_outdated |= bool(self._problems)
            if not self._problems:
                backoff.reset()
            await wait_event(changed, backoff.next_s() if self._problems else None)

    def _on_node_error(self, error: ApiError) -> None:
        """Raises RegistrationRejectedError if the agent has started without permission."""
        problem = f"cannot register node {self.node.name!r}: {error.text}"
        is_denied = error.status == HTTPStatus.FORBIDDEN and self._has_lapsed()
        is_fatal = is_denied and not (self.has_joined or self.rejection)
        if is_denied:
            problem += "; set acl.tokens.agent or --token to a token with node:write"
        if is_denied or error.status == HTTPStatus.CONFLICT:
            self.rejection, self.has_joined, self._held_until = problem, False, 0.0
        if is_fatal:
            raise RegistrationRejectedError(problem) from None
        self._problems.add(problem)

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
        """Runs until canceled. A node that has failed waits for `run` to update it."""
        interval_s = self._ttl_s / HEARTBEATS_PER_TTL
        while True:
            due = self._clock() + interval_s
            if self.has_joined and self._is_alive():
                with suppress(ApiError):  # the comparison reports it
                    if not await self._send_node(self._state.node_secret, revives=False):
                        self._is_outdated = True
                        self._state.notify()
            await asyncio.sleep(due - self._clock())

    async def leave(self) -> None:
        """Deregisters the node, which invalidates its sessions. The tasks must have ended."""
        try:
            await asyncio.wait_for(self._deregister({}), limits.SYNC_WAIT_S)
        except (ApiError, TimeoutError) as error:
            _LOG.warning(
                "cannot deregister the node (%s); it will fail after %d s",
                str(error) or "timed out",
                self._ttl_s,
            )

    # ---- one pass --------------------------------------------------------------------------

    async def _reconcile(self) -> None:
        if self._is_outdated or self._has_lapsed():
            self._is_outdated = False
            # A failed node stays failed until the catalog has the current results.
            await self._or_heartbeat(self._read_catalog(), revives=False)
        await self._authorize_deferred()
        self._has_tried = True
        if with_output := self._clock() > self._outputs_due:
            self._outputs_due = self._clock() + limits.OUTPUT_SYNC_S
        state = self._state
        outdated = [each for each in state.checks.values() if self._differs(each, with_output)]
        # The node's checks go first and removals last, so that nothing is briefly too healthy.
        withdraws = self.is_leaving
        for check in outdated:
            if not check.service_id and not (self._is_catalog_unknown and _lack_results([check])):
                what, tokens = f"check {check.id!r}", self._tokens_of(check)
                if not await self._write_checks(what, {}, [check], tokens):
                    # The services' own tokens can still take a failed host out of traffic.
                    withdraws |= check.status == "critical" and self._is_unreported_failure(check)
        owners = {each.service_id for each in outdated}
        for id_ in () if withdraws else list(state.services):
            service = state.services.get(id_)
            if service and not (self._is_catalog_unknown and _lack_results(state.checks_of(id_))):
                await self._write_service(id_, service, id_ in owners)
        await self._remove_others(withdraws)
        state.replaying = {
            key: each for key, each in state.replaying.items() if self._is_unwritten(each)
        }
        is_current = _includes(self._stored_node, self._node_row())
        if not (self.has_joined and self._is_alive() and (is_current or self._is_catalog_unknown)):
            await self._or_heartbeat(self._put_node(), revives=True)

    def _has_lapsed(self) -> bool:
        return self._clock() > self._held_until

    async def _or_heartbeat(self, step: Awaitable[None], *, revives: bool) -> None:
        """Runs a step that needs the agent's token. If that is denied, the pass continues as long
        as the node's secret is valid, because services have tokens of their own."""
        try:
            await step
        except ApiError as error:
            if error.status != HTTPStatus.FORBIDDEN:
                raise
            try:
                await self._put_node(self._state.node_secret, revives=revives)
            except ApiError as second:
                raise (error if second.status == HTTPStatus.FORBIDDEN else second) from None
            self._problems.add(f"cannot update the node with the agent's token: {error.text}")

    async def _authorize_deferred(self) -> None:
        """Has the members decide on the changes that were accepted without them."""
        state, allowed = self._state, []
        state.deferred[:0] = state.replaying.values()  # their tokens may have been revoked since
        state.replaying, self._failed_keys = {}, set()
        for _, _, token, needs in state.deferred:  # which can grow meanwhile
            try:
                allowed.append(await self._members.authorize(token, "write", needs) == set(needs))
            except ApiError as error:
                if error.status != HTTPStatus.FORBIDDEN:
                    raise
                allowed.append(False)
        state.settle(allowed)

    def _is_unwritten(self, change: Deferred) -> bool:
        """A removed check counts as long as its service does, so that both are undone together."""
        owner = change.previous.service_id if isinstance(change.previous, LocalCheck) else None
        return change.key in self._failed_keys or ("ServiceID", owner) in self._failed_keys

    def _is_alive(self) -> bool:
        return self._checks.get(ALIVE, {}).get("Status") == "passing"

    async def _read_catalog(self) -> None:
        call, token = self._members.call, self.tokens.agent
        if not self.datacenter:
            self.datacenter = (await call("GET", "catalog/datacenters", ""))[0][0]
        found, _ = await call("GET", f"catalog/node-services/{self._name}?consistent", token)
        checks, _ = await call("GET", f"health/node/{self._name}?consistent", token)
        self._services = {each["ID"]: each for each in found.get("Services") or ()}
        self._checks = {each["CheckID"]: each for each in checks}
        self._stored_node = node = found.get("Node") or {}
        has_agent = is_agent_id(self.node.name, node.get("ID", ""))
        has_failed = self._checks.get(ALIVE, {}).get("Status") == "critical"
        if has_agent and self._is_alive() and not self._is_own(node):
            raise ApiError(HTTPStatus.CONFLICT, str(NameReservedError(self.node.name)))
        if node and self._is_catalog_unknown:
            self._is_catalog_unknown = False
            if not has_failed:
                self._resume_checks(has_agent)
        for id_, service in self._state.services.items():
            if (
                service.row["EnableTagOverride"]
                and not service.is_pending
                and id_ in self._services
            ):
                service.row["Tags"] = self._services[id_]["Tags"]
            service.is_pending |= not has_agent  # an imported copy may look the same
        # A failed node is registered last, because that makes its services healthy again.
        if not has_failed and not (self.has_joined and _includes(node, self._node_row())):
            await self._put_node()

    def _is_own(self, node: Row) -> bool:
        """Returns whether a live node is this agent's. Another address is that of a clone with the
        same state file, unless the agent's heartbeats have been keeping clones out."""
        return node["ID"] in (self.node.id, self._state.node_id) and (
            node["Address"] == self.node.address or not self._has_lapsed()
        )

    def _resume_checks(self, has_agent: bool) -> None:
        """Gives the checks that still lack results their status in the catalog. An imported copy
        has no such checks, so they get its status. That includes the node's checks, which are
        therefore at least as healthy as the best copy."""
        rows = self._checks.values()
        statuses = {
            id_: worst(each["Status"] for each in rows if each["ServiceID"] == id_)
            for id_ in ("", *self._services)
        }
        statuses[""] = worst((statuses[""], best(statuses[id_] for id_ in self._services)))
        for check in [each for each in self._state.checks.values() if not each.is_decided]:
            if row := self._checks.get(check.id):
                self._state.resume(check, row["Status"], row["Output"])
            elif not has_agent and check.service_id in statuses:
                self._state.resume(check, statuses[check.service_id], "")

    def _differs(self, check: LocalCheck, with_output: bool) -> bool:
        stored, row = self._checks.get(check.id, {}), _catalog_check(check)
        if stored.get("Output") and not with_output:
            del row["Output"]
        return not _includes(stored, row)

    def _tokens_of(self, check: LocalCheck) -> Sequence[Credential]:
        """Returns the tokens for a check of the node. It was authorized when it was added, so
        maintenance mode and failures must outlast the client's token."""
        token = self.tokens.of(check)
        return (token,) if check.status == "passing" else (token, self.tokens.agent)

    def _is_unreported_failure(self, check: LocalCheck) -> bool:
        stored = self._checks.get(check.id, {}).get("Status")
        return check.status != "passing" and stored not in (check.status, "critical")

    async def _write_service(self, id_: str, service: LocalService, has_new_results: bool) -> None:
        token = self.tokens.of(service)
        self._withdrawn.discard(id_)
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
                removal = removal_of(service)
                if await self._deregister({"ServiceID": id_}, removal.tokens):
                    self._services.pop(id_, None)

    async def _write_checks(
        self, what: str, body: Row, checks: Sequence[LocalCheck], tokens: Sequence[Credential]
    ) -> bool:
        # Members store the results one by one, so failures go first.
        rows = sorted(map(_catalog_check, checks), key=lambda row: row["Status"] != "critical")
        body = {**body, "Address": self.node.address, "SkipNodeUpdate": True, "Checks": rows}
        if written := await self._write("register", what, body, tokens):
            self._checks.update((row["CheckID"], row) for row in rows)
        return written

    async def _remove_others(self, withdraws: bool) -> None:
        """Deregisters what the local state does not have, and all services if it `withdraws`."""
        state = self._state
        ids = {id_ for kind, id_ in (*state.removed, *state.replaying) if kind == "ServiceID"}
        for id_ in ids | self._services.keys() | (state.services.keys() - self._withdrawn):
            service, key = state.services.get(id_), ("ServiceID", id_)
            if service and not withdraws:
                continue
            removal = removal_of(service) if service else state.removed.get(key, Removal())
            if await self._deregister({"ServiceID": id_}, removal.tokens):
                self._services.pop(id_, None)
                state.removed.pop(key, None)
                self._withdrawn.add(id_)
        self._withdrawn.intersection_update(state.services)
        await self._remove_checks()

    async def _remove_checks(self) -> None:
        state = self._state
        removals = {id_: Removal(row["ServiceID"]) for id_, row in self._checks.items()}
        removals |= {id_: each for (kind, id_), each in state.removed.items() if kind == "CheckID"}
        for id_, (owner, tokens) in removals.items():
            if id_ == ALIVE or id_ in state.checks:
                continue
            # Its replacement goes first. The agent may be unable to write a check of the node.
            unwritten = [each for each in state.checks_of(owner) if each.id not in self._checks]
            if any(owner or each.status == "critical" for each in unwritten):
                continue
            if service := state.services.get(owner):
                tokens = *tokens, *removal_of(service).tokens
            if (owner and not service) or await self._deregister({"CheckID": id_}, tokens):
                self._checks.pop(id_, None)
                state.removed.pop(("CheckID", id_), None)

    async def _deregister(self, ids: Row, tokens: Sequence[Credential] = ()) -> bool:
        """Removes a service or check with any token that may. Only the agent's removes the node."""
        fallbacks = (self.tokens.files, self.tokens.default) if ids else ()
        tokens = *filter(None, tokens), self.tokens.agent, *fallbacks
        what = repr(next(iter(ids.values()), self.node.name))
        return await self._write("deregister", what, {**ids, "AntiEntropy": True}, tokens)

    async def _write(self, verb: str, what: str, body: Row, tokens: Sequence[Credential]) -> bool:
        """Returns whether the catalog accepts the write with one of the tokens. One rejected
        definition must not hold up the others, so this raises only `NoMemberError`. A deferred
        change is written with its own token alone."""
        if self._state.deferred and body.keys() & {"Checks", "ServiceID", "CheckID"}:
            raise NoMemberError("a change has yet to be authorized")
        rows = {"ServiceID": body.get("Service", {}).get("ID")}, body, *body.get("Checks", ())
        kinds = "ServiceID", "CheckID"
        keys = [(kind, row[kind]) for row in rows for kind in kinds if row.get(kind)]
        replayed = [each.token for each in map(self._state.replaying.get, keys) if each]
        credentials = [(token, "") for token in dict.fromkeys(replayed or tokens)]
        if self._is_own_service(body.get("ServiceID", "")) and not replayed:
            credentials.append((self.tokens.agent, self._state.node_secret))
        last_error = ""
        for token, secret in credentials:
            try:
                await self._members.call(
                    "PUT", f"catalog/{verb}", token, {**body, "Node": self.node.name}, secret=secret
                )
                return True
            except NoMemberError:
                raise
            except ApiError as error:
                if error.text.startswith("Unknown check ID"):  # it is already removed
                    return True
                last_error = last_error if secret else error.text
        self._failed_keys.update(keys)
        self._problems.add(f"cannot {verb} {what}: {last_error}")
        return False

    def _is_own_service(self, id_: str) -> bool:
        """Returns whether a service is or was defined here, so that the secret may withdraw it."""
        return id_ in self._state.services or ("ServiceID", id_) in self._state.removed

    def _node_row(self) -> Row:
        row = {**node_row(self.node, ""), "ID": self.node.id}
        return {name: row[name] for name in ("ID", "Node", "Address", "TaggedAddresses", "Meta")}

    async def _send_node(self, secret: str, *, revives: bool) -> bool:
        """Registers the node, and returns whether it is alive. With its secret, this is only a
        heartbeat."""
        body, started = {**self._node_row(), "AgentTTL": f"{self._ttl_s}s"}, self._clock()
        body["NodeMeta"] = body.pop("Meta")
        path = "catalog/register" if revives else "catalog/register?if-alive"
        is_alive, _ = await self._members.call("PUT", path, self.tokens.agent, body, secret=secret)
        if not is_alive:
            return False
        self._held_until = started + self._ttl_s
        return True

    async def _put_node(self, secret: str = "", *, revives: bool = True) -> None:
        """Like `_send_node`, and records that the node is this agent's, or that it has failed."""
        node, row = self.node, self._node_row()
        if not await self._send_node(secret, revives=revives):
            self._checks[ALIVE] = {"Status": "critical", "ServiceID": ""}
            self._is_catalog_unknown = False  # no earlier result is worth keeping
            return
        self._checks[ALIVE] = {"Status": "passing", "ServiceID": ""}
        if not secret:
            self._stored_node, self._is_catalog_unknown = row, False
        if not self.has_joined:
            _LOG.info("registered node %r with the address %s", node.name, node.address)
            self.has_joined, self.rejection, self._state.node_id = True, "", node.id
            await self._state.try_save()


def _lack_results(checks: Sequence[LocalCheck]) -> bool:
    """Returns whether these checks are critical only because their first results are pending."""
    critical = [each for each in checks if each.status == "critical"]
    return bool(critical) and not any(each.is_decided for each in critical)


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
