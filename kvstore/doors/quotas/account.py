"""Per-client state on one member: the usage plan, the local allowance and the usage counters."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil

from kvstore.doors.grpc.call import Call
from kvstore.doors.quotas.limits import AHEAD_MAX, AHEAD_SHARE
from kvstore.doors.quotas.response import (
    UNLIMITED,
    ahead,
    denied,
    figures,
    limit_figure,
    named,
    passes,
    told_to_program,
    unit_of,
)
from kvstore.mesh.plans.ledger import Grant
from kvstore.mesh.plans.records import Plan
from kvstore.mesh.plans.stock import Stock

__all__ = ("Account",)


class Account:
    """One client's account. Its counters only increase; `told_passed` and `told_refused` track how
    much is persisted.

    Services with their own quota in the plan have sub-accounts.
    """

    __slots__ = (
        "_free",
        "_freely",
        "_limited",
        "_named",
        "_own",
        "_refusal",
        "asking",
        "client",
        "counted",
        "failed",
        "forbidden",
        "name",
        "over",
        "owed",
        "passed",
        "plan",
        "services",
        "stock",
        "told_passed",
        "told_refused",
        "waiting",
    )

    def __init__(self, client: str, plan: Plan, service: str = "") -> None:
        self.client = client
        self.name = f"{client}/{service}" if service else client
        """The name under which the leader tracks this quota."""
        self.services: dict[str, Account] = {}
        """Sub-accounts by service. They outlive plan changes because their counters are still
        needed."""
        self.stock = Stock()
        self.waiting: list[Call] = []
        """Requests waiting for a grant from the leader."""
        self.owed = 0
        """Requests already admitted that the local allowance did not cover."""
        self.asking: Plan | None = None
        """The plan for which a grant request is in flight, if any."""
        self.passed = 0
        self.over = 0
        """Requests denied because the quota was exhausted."""
        self.forbidden = 0
        """Requests denied because the plan does not include the service."""
        self.failed = 0
        """Requests left to the gateway to decide because there was no leader."""
        self.told_passed = 0
        self.told_refused = 0
        self.counted: Mapping[str, int] = {}
        """The `answers` already attributed to the client's previous plans."""
        self._refusal = (-1, b"")
        """The cached over-quota response and its reset time in seconds. Cleared by each grant."""
        self.follow(plan)

    def follow(self, plan: Plan) -> None:
        """Switches the client to `plan`. Any allowance from the previous plan is returned to the
        leader."""
        self.plan = plan
        self.stock.until = self.stock.refused_until = 0.0
        self._free = told_to_program(self.client, plan)
        self._limited = self._free
        self._named = named(self.client, plan)
        self._own = frozenset([service for service, _ in plan.quotas])
        self._freely = passes(self._free) + self._named + UNLIMITED + self._ahead(AHEAD_MAX)
        for service, account in self.services.items():
            account.follow(plan.at(service))

    def of(self, service: str) -> Account:
        """Returns the account that requests to `service` are charged to."""
        if service not in self._own:
            return self
        account = self.services.get(service)
        if account is None:
            account = self.services[service] = Account(self.client, self.plan.at(service), service)
        return account

    @property
    def all(self) -> list[Account]:
        """This account and its sub-accounts."""
        return [self, *self.services.values()]

    @property
    def refused(self) -> int:
        """Requests denied because of the client's quota or plan."""
        return self.over + self.forbidden

    @property
    def answers(self) -> dict[str, int]:
        """Request counts by result."""
        return {
            "passed": self.passed,
            "over_quota": self.over,
            "not_in_plan": self.forbidden,
            "no_leader": self.failed,
        }

    @property
    def needs(self) -> int:
        """Number of requests to ask the leader to grant."""
        return len(self.waiting) + self.owed

    # ---- responses -----------------------------------------------------------------------------

    def passes_free(self) -> bytes:
        """Allows a request that has no quota."""
        self.passed += 1
        return self._freely

    def passes_counted(self, now: float) -> bytes:
        """Allows a request that was deducted from the local allowance."""
        self.passed += 1
        stock = self.stock
        shown = figures(stock.rest + stock.calls, max(0, ceil(stock.reset_at - now)))
        spare = min(stock.calls // AHEAD_SHARE, AHEAD_MAX)
        return passes(self._limited + shown) + self._named + self._ahead(spare)

    def _ahead(self, calls: int) -> bytes:
        """Encodes how many requests the gateway may admit without waiting. Empty if the plan
        differs by service."""
        plan = self.plan
        return ahead(calls) if calls and not (plan.services or plan.quotas) else b""

    def went_ahead(self, calls: int, now: float) -> bool:
        """Charges requests that a gateway has already admitted. Returns whether the local allowance
        covered them."""
        self.passed += calls
        if not self.plan.limits:
            return True
        while calls and self.stock.take(now):
            calls -= 1
        self.owed += calls
        return not self.owed

    def filled(self, grant: Grant, waiting: int, asked_at: float) -> int:
        """Applies a grant from the leader. Returns how many waiting requests it admits."""
        if grant.most != self.stock.most or self._limited is self._free:
            self._limited = self._free + limit_figure(grant.most)
        self._refusal = (-1, b"")
        passing = self.stock.fill(grant, self.owed + waiting, asked_at)
        paid = min(self.owed, passing)
        # Once the quota is exhausted, the debt is dropped rather than charged to the next window.
        self.owed = self.owed - paid if grant.calls else 0
        return passing - paid

    def declines(self, grant: Grant, asked_at: float) -> None:
        """Marks a grant for a previous plan to be returned to the leader."""
        self.stock.fill(grant, 0, asked_at)
        self.stock.until = self.stock.refused_until = 0.0

    def refuses(self, now: float) -> bytes:
        """Denies a request because the quota is exhausted."""
        self.over += 1
        stock = self.stock
        reset_s = max(1, ceil(stock.reset_at - now))
        if self._refusal[0] != reset_s:
            unit, plan = unit_of(stock.length_ms), self.plan.name
            message = (
                f"{self.client} has exceeded the quota of {stock.most} requests per {unit} of "
                f"plan {plan}"
            )
            if service := self.name.partition("/")[2]:
                message += f" for {service}"
            answer = denied(
                429,
                "over_quota",
                message,
                f"try again in {reset_s} s, or request a plan with a higher quota",
                retry_after=str(reset_s),
                ratelimit_limit=str(stock.most),
                ratelimit_remaining="0",
                ratelimit_reset=str(reset_s),
            )
            self._refusal = (reset_s, answer + self._named)
        return self._refusal[1]

    def forbids(self, service: str) -> bytes:
        """Denies a request because the plan does not include its service."""
        self.forbidden += 1
        called = f"service {service}" if service else "this route"
        answer = denied(
            403,
            "not_in_plan",
            f"plan {self.plan.name} does not allow {self.client} to call {called}",
            "request a plan that includes it",
        )
        return answer + self._named
