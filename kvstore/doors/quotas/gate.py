"""Checks the API key and quota of each gateway request.

While the member holds local allowance for a client, `Gate` admits its requests without contacting
any other member. Otherwise the request waits while `Buying` sends one batched grant request to
`Granting` on the leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from kvstore.doors.grpc.call import Call, UnaryAnswer
from kvstore.doors.quotas.account import Account
from kvstore.doors.quotas.limits import AWAY_S, WAITING_MAX
from kvstore.doors.quotas.response import KEY_HEADER, denied
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.mesh.plans.book import Book
from kvstore.mesh.plans.ledger import Grant
from kvstore.mesh.plans.names import CLIENTS_PREFIX, PLANS_PREFIX
from kvstore.mesh.plans.records import Plan
from kvstore.pb.authorization_pb2 import CheckRequest

if TYPE_CHECKING:
    from kvstore.store.node.node import Node

__all__ = ("Gate",)

_UNREADABLE: Final = EtcdError(
    Code.INVALID_ARGUMENT, "kvstore: malformed authorization request from a gateway"
)
_AWAY: Final = EtcdError(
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


class Gate:
    """Authorizes gateway requests on one member."""

    def __init__(self, node: Node, book: Book, buy: Callable[[Account], None]) -> None:
        """`buy` requests a grant for an account and later calls `filled`, `gone` or `away`."""
        self._clock = node.clock
        self._wall_ms = node.wall_ms
        self._buy = buy
        self.book = book
        self.accounts: dict[str, Account] = {}
        self._settled: Counter[tuple[str, str]] = Counter()
        """Result counts by plan, for clients that were deleted or have changed plans."""
        self.no_key = 0
        self.unknown_key = 0
        self.waiting = 0
        """Number of requests waiting for a grant, across all clients."""
        self._away_until = 0.0

    # ---- clients and plans ---------------------------------------------------------------------

    def changed(self, key: bytes) -> None:
        """Handles a change to a plan or client key."""
        if key.startswith(CLIENTS_PREFIX):
            changed = self.accounts.get(key.removeprefix(CLIENTS_PREFIX).decode(errors="replace"))
            if changed is not None:
                self._follow(changed)
        elif key.startswith(PLANS_PREFIX):
            name = key.removeprefix(PLANS_PREFIX).decode(errors="replace")
            for account in self.accounts.values():
                if account.plan.name == name:
                    self._follow(account)

    def _follow(self, account: Account) -> None:
        client = self.book.clients.get(account.client)
        if client is not None and (plan := self._plan(client.plan)) != account.plan:
            self._settle(account)
            account.follow(plan)

    def _plan(self, name: str) -> Plan:
        """Returns the named plan, or one that allows nothing if its key was deleted directly."""
        return self.book.plans.get(name) or Plan(name, services=("",))

    def forget(self, account: Account) -> None:
        """Removes the account of a deleted client."""
        del self.accounts[account.client]
        self._settle(account)

    def _settle(self, account: Account) -> None:
        """Attributes a client's results to its current plan, so that the per-plan counters never
        decrease."""
        for each in account.all:
            self._settled.update(_unsettled(each))
            each.counted = each.answers

    def answers(self) -> Counter[tuple[str, str]]:
        """Returns request counts by plan and result."""
        counts = Counter(self._settled)
        for account in self.accounts.values():
            for each in account.all:
                counts.update(_unsettled(each))
        return counts

    # ---- requests ------------------------------------------------------------------------------

    def check(self, call: Call) -> UnaryAnswer:
        """Handles one Check request."""
        try:
            attributes = CheckRequest.FromString(call.payload).attributes
        except DecodeError:
            raise _UNREADABLE from None
        key = attributes.request.http.headers.get(KEY_HEADER)
        if not key:
            self.no_key += 1
            return _NO_KEY
        holder = self.book.holders.get(sha256(key).digest())
        if holder is None or (holder.key.until_ms and not holder.key.holds(self._wall_ms())):
            self.unknown_key += 1
            return _UNKNOWN_KEY
        account = self.accounts.get(holder.client.name)
        if account is None:
            account = Account(holder.client.name, self._plan(holder.client.plan))
            self.accounts[account.client] = account
        if told := attributes.context_extensions.get("calls"):
            return self._went_ahead(account, told)
        plan = account.plan
        if plan.services or plan.quotas:
            service = attributes.context_extensions.get("service", b"").decode("utf-8", "replace")
            if plan.services and (not service or service not in plan.services):
                return account.forbids(service)
            account = account.of(service)
            plan = account.plan
        if not plan.limits:
            return account.passes_free()
        now = self._clock()
        if account.stock.take(now):
            return account.passes_counted(now)
        return self._later(account, call, now)

    def _went_ahead(self, account: Account, told: bytes) -> bytes:
        """Charges requests that a gateway has already admitted. The gateway does not wait for the
        response."""
        if not told.isdigit() or not 0 < len(told) < 4:
            raise _UNREADABLE
        if not account.went_ahead(int(told), self._clock()):
            self._ask(account)
        return b""

    def _later(self, account: Account, call: Call, now: float) -> UnaryAnswer:
        """Handles a request when the local allowance is empty."""
        if now < account.stock.refused_until:
            return account.refuses(now)
        if now < self._away_until and account.asking is None:
            account.failed += 1
            raise _AWAY
        if self.waiting >= WAITING_MAX:
            raise TOO_MANY_REQUESTS
        account.waiting.append(call)
        self.waiting += 1
        self._ask(account)
        return None

    def _ask(self, account: Account) -> None:
        """Requests a grant for the account unless a request is already in flight."""
        if account.asking is None:
            account.asking = account.plan
            self._buy(account)

    # ---- grant results -------------------------------------------------------------------------

    def filled(self, account: Account, grant: Grant, asked_at: float) -> None:
        """Applies a grant and responds to the waiting requests."""
        asked, account.asking = account.asking, None
        if asked is not account.plan:
            account.declines(grant, asked_at)
            if account.needs:
                self._ask(account)
            return
        waiting = [each for each in account.waiting if not each.finished]
        self.waiting -= len(account.waiting)
        account.waiting = []
        passing = account.filled(grant, len(waiting), asked_at)
        now = self._clock()
        for each in waiting[:passing]:
            each.reply(account.passes_counted(now))
        rest = waiting[passing:]
        if not grant.calls:
            for each in rest:
                each.reply(account.refuses(now))
        elif rest or account.owed:
            # These requests were received while the grant request was in flight.
            account.waiting = rest
            self.waiting += len(rest)
            self._ask(account)

    def gone(self, account: Account) -> None:
        """Handles the leader's response that the client does not exist or no longer has a quota."""
        account.asking = None
        self.waiting -= len(account.waiting)
        waiting, account.waiting = account.waiting, []
        known = account.client in self.book.clients
        for each in waiting:
            if known and not account.plan.limits:
                each.reply(account.passes_free())
            elif known:
                each.fail(_AWAY)
            else:
                self.unknown_key += 1
                each.reply(_UNKNOWN_KEY)

    def away(self, account: Account) -> None:
        """Fails the account's waiting requests because there is no leader."""
        self._away_until = self._clock() + AWAY_S
        account.asking = None
        self.waiting -= len(account.waiting)
        waiting, account.waiting = account.waiting, []
        account.failed += len(waiting)
        for each in waiting:
            each.fail(_AWAY)

    @property
    def is_away(self) -> bool:
        """Whether a grant request recently failed for lack of a leader."""
        return self._clock() < self._away_until


def _unsettled(account: Account) -> dict[tuple[str, str], int]:
    """Returns an account's results that have not been attributed to its plan yet."""
    before = account.counted
    return {
        (account.plan.name, answer): count - before.get(answer, 0)
        for answer, count in account.answers.items()
    }
