"""Per-client state on one member: the usage plan, the local allowance and the usage counters."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Final

from kvstore.extensions.mesh.ext_authz.response import (
    AHEAD_MAX,
    UNLIMITED,
    ahead_metadata,
    allowed,
    base_headers,
    client_metadata,
    denied,
    limit_header,
    remaining_headers,
    unit_of,
)
from kvstore.extensions.mesh.quotas.ledger import Grant
from kvstore.extensions.mesh.quotas.local_allowance import LocalAllowance
from kvstore.extensions.mesh.quotas.records import Plan
from kvstore.frontends.grpc.call import Call

AHEAD_SHARE: Final = 8
"""A gateway thread may admit only one in this many of the local allowance, because other threads do
the same."""


class Account:
    """One client's account. Its counters only increase; `persisted_passed` and `persisted_denied`
    track how much is persisted.

    Services with their own quota in the plan have sub-accounts.
    """

    __slots__ = (
        "_base_headers",
        "_denial",
        "_limit_headers",
        "_metadata",
        "_quota_services",
        "_unlimited_response",
        "allowance",
        "attributed",
        "client",
        "failed",
        "forbidden",
        "name",
        "over_quota",
        "owed",
        "passed",
        "pending_plan",
        "persisted_denied",
        "persisted_passed",
        "plan",
        "services",
        "waiting",
    )

    def __init__(self, client: str, plan: Plan, service: str = "") -> None:
        self.client = client
        self.name = f"{client}/{service}" if service else client
        """The name under which the leader tracks this quota."""
        self.services: dict[str, Account] = {}
        """Sub-accounts by service. They outlive plan changes because their counters are still
        needed."""
        self.allowance = LocalAllowance()
        self.waiting: list[Call] = []
        """Requests waiting for a grant from the leader."""
        self.owed = 0
        """Requests already admitted that the local allowance did not cover."""
        self.pending_plan: Plan | None = None
        """The plan for which a grant request is in flight, if any."""
        self.passed = 0
        self.over_quota = 0
        """Requests denied because the quota was exhausted."""
        self.forbidden = 0
        """Requests denied because the plan does not include the service."""
        self.failed = 0
        """Requests left to the gateway to decide because there was no leader."""
        self.persisted_passed = 0
        self.persisted_denied = 0
        self.attributed: Mapping[str, int] = {}
        """The `results` already attributed to the client's previous plans."""
        self._denial = (-1, b"")
        """The cached over-quota response and its reset time in seconds. Cleared by each grant."""
        self.set_plan(plan)

    def set_plan(self, plan: Plan) -> None:
        """Switches the client to `plan`. Any allowance from the previous plan is returned to the
        leader."""
        self.plan = plan
        self.allowance.until = self.allowance.rejected_until = 0.0
        self._base_headers = base_headers(self.client, plan)
        self._limit_headers = self._base_headers
        self._metadata = client_metadata(self.client, plan)
        self._quota_services = frozenset([service for service, _ in plan.quotas])
        self._unlimited_response = (
            allowed(self._base_headers) + self._metadata + UNLIMITED + self._ahead(AHEAD_MAX)
        )
        for service, account in self.services.items():
            account.set_plan(plan.at(service))

    def for_service(self, service: str) -> Account:
        """Returns the account that requests to `service` are charged to."""
        if service not in self._quota_services:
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
    def denied_count(self) -> int:
        """Requests denied because of the client's quota or plan."""
        return self.over_quota + self.forbidden

    @property
    def results(self) -> dict[str, int]:
        """Request counts by result."""
        return {
            "passed": self.passed,
            "over_quota": self.over_quota,
            "not_in_plan": self.forbidden,
            "no_leader": self.failed,
        }

    @property
    def needs(self) -> int:
        """Number of requests to ask the leader to grant."""
        return len(self.waiting) + self.owed

    # ---- responses -----------------------------------------------------------------------------

    def allow_unlimited(self) -> bytes:
        """Allows a request that has no quota."""
        self.passed += 1
        return self._unlimited_response

    def allow_metered(self, now: float) -> bytes:
        """Allows a request that was deducted from the local allowance."""
        self.passed += 1
        allowance = self.allowance
        headers = remaining_headers(
            allowance.rest + allowance.calls, max(0, ceil(allowance.reset_at - now))
        )
        spare = min(allowance.calls // AHEAD_SHARE, AHEAD_MAX)
        return allowed(self._limit_headers + headers) + self._metadata + self._ahead(spare)

    def _ahead(self, calls: int) -> bytes:
        """Encodes how many requests the gateway may admit without waiting. Empty if the plan
        differs by service."""
        plan = self.plan
        return ahead_metadata(calls) if calls and not (plan.services or plan.quotas) else b""

    def charge_admitted(self, calls: int, now: float) -> bool:
        """Charges requests that a gateway has already admitted. Returns whether the local allowance
        covered them."""
        self.passed += calls
        if not self.plan.limits:
            return True
        while calls and self.allowance.take(now):
            calls -= 1
        self.owed += calls
        return not self.owed

    def apply_grant(self, grant: Grant, waiting: int, requested_at: float) -> int:
        """Applies a grant from the leader. Returns how many waiting requests it admits."""
        if grant.most != self.allowance.most or self._limit_headers is self._base_headers:
            self._limit_headers = self._base_headers + limit_header(grant.most)
        self._denial = (-1, b"")
        passing = self.allowance.fill(grant, self.owed + waiting, requested_at)
        paid = min(self.owed, passing)
        # Once the quota is exhausted, the debt is dropped rather than charged to the next window.
        self.owed = self.owed - paid if grant.calls else 0
        return passing - paid

    def decline_grant(self, grant: Grant, requested_at: float) -> None:
        """Marks a grant for a previous plan to be returned to the leader."""
        self.allowance.fill(grant, 0, requested_at)
        self.allowance.until = self.allowance.rejected_until = 0.0

    def deny_over_quota(self, now: float) -> bytes:
        """Denies a request because the quota is exhausted.

        The response is cached, because a client over its quota may keep sending requests.
        """
        self.over_quota += 1
        allowance = self.allowance
        reset_s = max(1, ceil(allowance.reset_at - now))
        if self._denial[0] != reset_s:
            unit, plan = unit_of(allowance.length_ms), self.plan.name
            message = (
                f"{self.client} has exceeded the quota of {allowance.most} requests per {unit} of "
                f"plan {plan}"
            )
            if service := self.name.partition("/")[2]:
                message += f" for {service}"
            response = denied(
                429,
                "over_quota",
                message,
                f"try again in {reset_s} s, or request a plan with a higher quota",
                retry_after=str(reset_s),
                ratelimit_limit=str(allowance.most),
                ratelimit_remaining="0",
                ratelimit_reset=str(reset_s),
            )
            self._denial = (reset_s, response + self._metadata)
        return self._denial[1]

    def deny_service(self, service: str) -> bytes:
        """Denies a request because the plan does not include its service."""
        self.forbidden += 1
        target = f"service {service}" if service else "this route"
        response = denied(
            403,
            "not_in_plan",
            f"plan {self.plan.name} does not allow {self.client} to call {target}",
            "request a plan that includes it",
        )
        return response + self._metadata
