"""Checks the API key and quota of each gateway request.

While the member holds local allowance for a client, `Authorizer` admits its requests without
contacting any other member. Otherwise the request waits while `GrantClient` sends one batched grant
request to `GrantServer` on the leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.api.member import MemberApi
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.extensions.mesh.ext_authz.account import Account
from kvstore.extensions.mesh.ext_authz.response import KEY_HEADER, denied
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.ledger import Grant
from kvstore.extensions.mesh.quotas.names import CLIENTS_PREFIX, PLANS_PREFIX
from kvstore.extensions.mesh.quotas.records import Plan
from kvstore.frontends.grpc.call import Call, UnaryResult
from kvstore.pb.authorization_pb2 import CheckRequest

FAIL_FAST_S: Final = 0.2
"""After the leader could not be reached, requests that need a grant fail immediately for this
long."""
WAITING_MAX: Final = 20_000
"""Maximum requests waiting for a grant on one member."""


_MALFORMED: Final = EtcdError(
    Code.INVALID_ARGUMENT, "kvstore: malformed authorization request from a gateway"
)
_NO_LEADER: Final = EtcdError(
    Code.UNAVAILABLE, "kvstore: cannot check the quota: the cluster has no leader"
)
"""On this error the gateway tries another member, which may reach the leader. If all fail, it
applies the failure mode that it was started with."""
_NO_KEY: Final = denied(
    401,
    "no_key",
    "the request has no API key",
    f"send your API key in the {KEY_HEADER} header",
    www_authenticate="Key",
)
_UNKNOWN_KEY: Final = denied(
    401,
    "unknown_key",
    "API key is unknown or no longer valid",
    "check that the key is complete, or request a new one",
    www_authenticate="Key",
)


class Authorizer:
    """Authorizes gateway requests on one member."""

    def __init__(
        self, member: MemberApi, index: PlanIndex, request_grant: Callable[[Account], None]
    ) -> None:
        """`request_grant` requests a grant for an account and later calls `on_grant`,
        `on_unknown_client` or `on_no_leader`."""
        self._member = member
        self._request_grant = request_grant
        self.index = index
        self.accounts: dict[str, Account] = {}
        self._settled: Counter[tuple[str, str]] = Counter()
        """Result counts by plan, for clients that were deleted or have changed plans."""
        self.no_key = 0
        self.unknown_key = 0
        self.waiting = 0
        """Number of requests waiting for a grant, across all clients."""
        self._no_leader_until = 0.0

    # ---- clients and plans ---------------------------------------------------------------------

    def changed(self, key: bytes) -> None:
        """Handles a change to a plan or client key."""
        if key.startswith(CLIENTS_PREFIX):
            changed = self.accounts.get(key.removeprefix(CLIENTS_PREFIX).decode(errors="replace"))
            if changed is not None:
                self._update_plan(changed)
        elif key.startswith(PLANS_PREFIX):
            name = key.removeprefix(PLANS_PREFIX).decode(errors="replace")
            for account in self.accounts.values():
                if account.plan.name == name:
                    self._update_plan(account)

    def _update_plan(self, account: Account) -> None:
        client = self.index.clients.get(account.client)
        if client is not None and (plan := self._plan(client.plan)) != account.plan:
            self._settle(account)
            account.set_plan(plan)

    def _plan(self, name: str) -> Plan:
        """Returns the named plan, or one that allows nothing if its key was deleted directly."""
        return self.index.plans.get(name) or Plan(name, services=("",))

    def remove(self, account: Account) -> None:
        """Removes the account of a deleted client."""
        del self.accounts[account.client]
        self._settle(account)

    def _settle(self, account: Account) -> None:
        """Attributes a client's results to its current plan, so that the per-plan counters never
        decrease."""
        for each in account.all:
            self._settled.update(_unsettled(each))
            each.attributed = each.results

    def results(self) -> Counter[tuple[str, str]]:
        """Returns request counts by plan and result."""
        counts = Counter(self._settled)
        for account in self.accounts.values():
            for each in account.all:
                counts.update(_unsettled(each))
        return counts

    # ---- requests ------------------------------------------------------------------------------

    def check(self, call: Call) -> UnaryResult:
        """Handles one Check request."""
        try:
            attributes = CheckRequest.FromString(call.payload).attributes
        except DecodeError:
            raise _MALFORMED from None
        key = attributes.request.http.headers.get(KEY_HEADER)
        if not key:
            self.no_key += 1
            return _NO_KEY
        holder = self.index.holders.get(sha256(key).digest())
        if holder is None or (
            holder.key.until_ms and not holder.key.is_valid(self._member.wall_ms())
        ):
            self.unknown_key += 1
            return _UNKNOWN_KEY
        account = self.accounts.get(holder.client.name)
        if account is None:
            account = Account(holder.client.name, self._plan(holder.client.plan))
            self.accounts[account.client] = account
        if admitted := attributes.context_extensions.get("calls"):
            return self._charge_admitted(account, admitted)
        plan = account.plan
        if plan.services or plan.quotas:
            service = attributes.context_extensions.get("service", b"").decode("utf-8", "replace")
            if plan.services and (not service or service not in plan.services):
                return account.deny_service(service)
            account = account.for_service(service)
            plan = account.plan
        if not plan.limits:
            return account.allow_unlimited()
        now = self._member.clock()
        if account.allowance.take(now):
            return account.allow_metered(now)
        return self._wait_for_grant(account, call, now)

    def _charge_admitted(self, account: Account, admitted: bytes) -> bytes:
        """Charges requests that a gateway has already admitted. The gateway does not wait for the
        response."""
        if not admitted.isdigit() or not 0 < len(admitted) < 4:
            raise _MALFORMED
        if not account.charge_admitted(int(admitted), self._member.clock()):
            self._ensure_grant_request(account)
        return b""

    def _wait_for_grant(self, account: Account, call: Call, now: float) -> UnaryResult:
        """Handles a request when the local allowance is empty."""
        if now < account.allowance.rejected_until:
            return account.deny_over_quota(now)
        if now < self._no_leader_until and account.pending_plan is None:
            account.failed += 1
            raise _NO_LEADER
        if self.waiting >= WAITING_MAX:
            raise TOO_MANY_REQUESTS
        account.waiting.append(call)
        self.waiting += 1
        self._ensure_grant_request(account)
        return None

    def _ensure_grant_request(self, account: Account) -> None:
        """Requests a grant for the account unless a request is already in flight."""
        if account.pending_plan is None:
            account.pending_plan = account.plan
            self._request_grant(account)

    # ---- grant results -------------------------------------------------------------------------

    def on_grant(self, account: Account, grant: Grant, requested_at: float) -> None:
        """Applies a grant and responds to the waiting requests."""
        requested_plan, account.pending_plan = account.pending_plan, None
        if requested_plan is not account.plan:
            account.decline_grant(grant, requested_at)
            if account.needs:
                self._ensure_grant_request(account)
            return
        waiting = [each for each in self._take_waiting(account) if not each.finished]
        passing = account.apply_grant(grant, len(waiting), requested_at)
        now = self._member.clock()
        for each in waiting[:passing]:
            each.reply(account.allow_metered(now))
        rest = waiting[passing:]
        if not grant.calls:
            for each in rest:
                each.reply(account.deny_over_quota(now))
        elif rest or account.owed:
            # These requests were received while the grant request was in flight.
            account.waiting = rest
            self.waiting += len(rest)
            self._ensure_grant_request(account)

    def on_unknown_client(self, account: Account) -> None:
        """Handles the leader's response that the client does not exist or no longer has a quota."""
        exists = account.client in self.index.clients
        for each in self._take_waiting(account):
            if exists and not account.plan.limits:
                each.reply(account.allow_unlimited())
            elif exists:
                each.fail(_NO_LEADER)
            else:
                self.unknown_key += 1
                each.reply(_UNKNOWN_KEY)

    def on_no_leader(self, account: Account) -> None:
        """Fails the account's waiting requests because there is no leader."""
        self._no_leader_until = self._member.clock() + FAIL_FAST_S
        account.failed += len(account.waiting)
        for each in self._take_waiting(account):
            each.fail(_NO_LEADER)

    def _take_waiting(self, account: Account) -> list[Call]:
        """Ends an account's grant request, and returns the requests that waited for it."""
        account.pending_plan = None
        self.waiting -= len(account.waiting)
        waiting, account.waiting = account.waiting, []
        return waiting

    @property
    def has_no_leader(self) -> bool:
        """Whether a grant request recently failed for lack of a leader."""
        return self._member.clock() < self._no_leader_until


def _unsettled(account: Account) -> dict[tuple[str, str], int]:
    """Returns an account's results that have not been attributed to its plan yet."""
    before = account.attributed
    return {
        (account.plan.name, result): count - before.get(result, 0)
        for result, count in account.results.items()
    }
