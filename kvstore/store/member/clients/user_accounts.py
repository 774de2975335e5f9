"""Counts the requests and watches of each user on this member, and enforces their quotas.

A request beyond a rate limit waits for its turn, and is rejected only if that is more than
`WAIT_MAX_S` away. The rejection is delayed too, because a client in a tight loop would otherwise
cost the member as much as without a limit.

An *essential* request deletes, renews or reports health, and always runs at once. If a user with a
rate limit floods the member with those, it is their responses that wait.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.store.statemachine import AuthState, Principal, StateMachine
from kvstore.store.statemachine.quotas.enforcement import exceeded, raising_command
from kvstore.store.statemachine.quotas.table import UNLIMITED, Limits, QuotaTable, Subject

WAIT_MAX_S: Final = 1.0
BURST_S: Final = 1.0
"""A user that has been quiet may send this many seconds' worth of requests at once."""
ESSENTIAL_RATE_MIN: Final = 500
"""The rate of responses to a user's essential requests, unless its limit is higher."""
RESPONSE_DELAY_MAX_S: Final = 0.5
"""This leaves a client enough time to renew the shortest lease."""
RESTORED_WATCHES_FACTOR: Final = 5
RESTORED_WATCHES_MIN: Final = 1_000
"""Restored watches may exceed a limit by this factor, or up to this number, because the clients of
all other members may move to one."""
SAMPLE_INTERVAL_S: Final = 1.0
_SAMPLES: Final = 6
"""Rates are averaged over the intervals between this many samples."""


class _Allowance:
    """The quota of a user or a role on this member, and what its users have taken of it."""

    __slots__ = ("free_at", "limits", "subject", "watches")

    def __init__(self, subject: Subject, limits: Limits, free_at: float) -> None:
        self.subject = subject
        self.limits = limits
        self.watches = 0
        self.free_at = free_at
        """The time at which the admitted requests would have ended at exactly the limit."""

    def wait_s(self, now: float) -> float:
        """Returns how long another request must wait."""
        rate = self.limits.requests_per_s
        if rate == UNLIMITED:
            return 0.0
        if not rate:
            return 2 * WAIT_MAX_S
        return max(self.free_at + 1 / rate - BURST_S - now, 0.0)

    def take(self, now: float) -> None:
        if self.limits.requests_per_s > 0:
            self.free_at = max(self.free_at, now) + 1 / self.limits.requests_per_s


class UserAccount:
    """One user's requests and watches on this member. Clients without a user share an account."""

    def __init__(self, accounts: UserAccounts, name: str, now: float) -> None:
        self._accounts = accounts
        self.name = name
        self.requests = 0
        """The number of requests so far, including rejected ones."""
        self.delayed = 0
        self.rejected = 0
        """The number of requests that a rate limit has delayed, and of those that it has failed."""
        self.watches = 0
        self.samples: deque[tuple[float, int]] = deque([(now, 0)], _SAMPLES)
        """Recent times, each with the value of `requests`."""
        self.allowances: list[_Allowance] = []
        self._responded_at = 0.0
        """The time at which the responses to essential requests would have ended at their rate."""

    def count(self) -> None:
        """Counts an essential request whose response cannot wait."""
        self.requests += 1

    def count_paced(self) -> float:
        """Counts an essential request, and returns how long its response must wait."""
        self.requests += 1
        if not self.allowances:
            return 0.0
        rates = [each.limits.requests_per_s for each in self.allowances]
        rates = [each for each in rates if each != UNLIMITED]
        if not rates:
            return 0.0
        now = self._accounts.clock()
        due_at = max(self._responded_at, now) + 1 / max(min(rates), ESSENTIAL_RATE_MIN)
        self._responded_at = min(due_at, now + BURST_S + RESPONSE_DELAY_MAX_S)
        return max(self._responded_at - BURST_S - now, 0.0)

    def try_admit(self) -> bool:
        """Counts a request if it may run now. Otherwise returns False, and the caller must call
        `admit` or `count_paced`."""
        if self.allowances:
            now = self._accounts.clock()
            for allowance in self.allowances:
                if allowance.wait_s(now) > 0:
                    return False
            for allowance in self.allowances:
                allowance.take(now)
        self.requests += 1
        return True

    async def admit(self) -> None:
        """Counts a request and waits until it may run. Raises TOO_MANY_REQUESTS."""
        wait_s, error = self.reserve()
        if wait_s:
            await asyncio.sleep(wait_s)
        if error is not None:
            raise error

    def reserve(self) -> tuple[float, EtcdError | None]:
        """Like `admit`, but leaves the wait to the caller. Returns its duration, and the error with
        which the request must then fail, if any."""
        if self.try_admit():
            return 0.0, None
        self.requests += 1
        now = self._accounts.clock()
        waits = [each.wait_s(now) for each in self.allowances]
        wait_s = max(waits)
        if wait_s > WAIT_MAX_S:
            self.rejected += 1
            self._accounts.rejected += 1
            return WAIT_MAX_S, _rate_error(self.allowances[waits.index(wait_s)])
        self.delayed += 1
        self._accounts.delayed += 1
        for allowance in self.allowances:
            allowance.take(now)
        return wait_s, None

    def add_watch(self) -> None:
        """Counts a watch until `remove_watch`. Raises EtcdError if that would exceed a quota."""
        self.check_watch()
        self.count_watch()

    def check_watch(self, is_restored: bool = False) -> None:
        """Raises EtcdError if another watch would exceed a quota. One that `is_restored` after a
        reconnection has a margin."""
        for allowance in self.allowances:
            ceiling = limit = allowance.limits.watches
            if is_restored:
                ceiling = max(RESTORED_WATCHES_FACTOR * limit, RESTORED_WATCHES_MIN)
            if limit != UNLIMITED and allowance.watches >= ceiling:
                raise exceeded(allowance.subject, "watches", allowance.watches, limit)

    def count_watch(self) -> None:
        """Like `add_watch`, for a watch that has been checked."""
        self.watches += 1
        for allowance in self.allowances:
            allowance.watches += 1

    def remove_watch(self, count: int = 1) -> None:
        """Reverses `count` calls of `add_watch`."""
        self.watches -= count
        for allowance in self.allowances:
            allowance.watches -= count

    def requests_per_s(self, now: float) -> float:
        """Returns the rate of the last few seconds."""
        since, requests = self.samples[0]
        return (self.requests - requests) / max(now - since, SAMPLE_INTERVAL_S)


def _rate_error(allowance: _Allowance) -> EtcdError:
    return TOO_MANY_REQUESTS.with_detail(
        f"{allowance.subject} has exceeded its quota of {allowance.limits.requests_per_s} requests "
        "per second; send fewer, or have an administrator run "
        f"`{raising_command(allowance.subject, 'rate')}`"
    )


class UserAccounts:
    """The accounts of all users of one member."""

    def __init__(self, machine: Callable[[], StateMachine], clock: Callable[[], float]) -> None:
        self._machine = machine
        self.clock = clock
        self.delayed = 0
        self.rejected = 0
        """The sums of all accounts, including those that have been dropped."""
        self.anonymous = UserAccount(self, "", clock())
        self._accounts = {"": self.anonymous}
        self._auth: AuthState = machine().auth
        self._quotas: QuotaTable = machine().quotas
        self._allowances: dict[Subject, _Allowance] = {}

    def all(self) -> Iterable[UserAccount]:
        """Returns the accounts of the users that have sent a request."""
        return self._accounts.values()

    def of(self, principal: Principal | None) -> UserAccount:
        """Returns a client's account. Keep it only for as long as it counts a watch."""
        if principal is None:
            return self.anonymous
        machine = self._machine()
        if machine.quotas is not self._quotas or machine.auth is not self._auth:
            self._update_allowances(machine.auth, machine.quotas)
        account = self._accounts.get(principal.user)
        if account is None:
            account = UserAccount(self, principal.user, self.clock())
            self._accounts[principal.user] = account
            self._assign_allowances(account, {})
        return account

    def _update_allowances(self, auth: AuthState, quotas: QuotaTable) -> None:
        self._auth, self._quotas = auth, quotas
        before, self._allowances = self._allowances, {}
        for account in self._accounts.values():
            self._assign_allowances(account, before)

    def _assign_allowances(self, account: UserAccount, before: dict[Subject, _Allowance]) -> None:
        account.allowances = []
        if not (self._auth.enabled and self._quotas.limits):
            return
        for subject in self._quotas.subjects_of_user(self._auth, account.name):
            allowance = self._allowances.get(subject)
            if allowance is None:
                limits, former = self._quotas.limits[subject], before.get(subject)
                free_at = former.free_at if former is not None and former.limits == limits else 0.0
                allowance = self._allowances[subject] = _Allowance(subject, limits, free_at)
            allowance.watches += account.watches
            account.allowances.append(allowance)

    def tick(self) -> None:
        """Samples the counters for `UserAccount.requests_per_s`, and drops unused accounts of
        tokens and deleted users."""
        now = self.clock()
        if now - self.anonymous.samples[-1][0] < SAMPLE_INTERVAL_S:
            return
        users = self._machine().auth.users
        for account in list(self._accounts.values()):
            account.samples.append((now, account.requests))
            is_unused = not account.watches and account.samples[0][1] == account.requests
            if is_unused and account.name and account.name not in users:
                del self._accounts[account.name]
