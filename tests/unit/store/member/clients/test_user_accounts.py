"""The limits on the requests and watches of users and roles."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.store.member.clients.user_accounts import WAIT_MAX_S, UserAccounts
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.quotas.table import UNLIMITED, Subject, SubjectKind
from tests.support.event_loops import on_loop
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.team_kit import TeamBench, user

ROLE = Subject(SubjectKind.ROLE, b"pay")


def accounts_of(clock):
    bench = TeamBench(MemoryStore(StateMachine.TABLES))
    return bench, UserAccounts(lambda: bench.machine, clock)


def test_users_of_a_role_share_its_rate():
    now = [100.0]
    bench, accounts = accounts_of(lambda: now[0])
    bench.limit(ROLE, requests_per_s=16)

    def admitted(name, count):
        return sum(accounts.of(user(name)).try_admit() for _ in range(count))

    assert (admitted("pay", 10), admitted("job", 10), admitted("shop", 100)) == (10, 6, 100)
    now[0] += 0.5
    assert admitted("job", 100) == 8
    now[0] += 60
    assert admitted("job", 100) == 16
    bench.limit(ROLE, requests_per_s=UNLIMITED)
    assert admitted("job", 100) == 100


@on_loop
async def test_excess_requests_wait_and_the_rest_are_rejected_after_a_delay():
    clock = asyncio.get_running_loop().time
    began = clock()
    bench, accounts = accounts_of(lambda: began)
    bench.limit(Subject(SubjectKind.USER, b"job"), requests_per_s=4)
    account = accounts.of(user("job"))

    async def request():
        try:
            await account.admit()
        except EtcdError as error:
            return error, clock() - began
        return None, clock() - began

    results = await asyncio.gather(*(request() for _ in range(12)))
    assert [error for error, _ in results] == [None] * 8 + [TOO_MANY_REQUESTS] * 4
    assert results[5][1] > 0.49
    assert results[8][1] > WAIT_MAX_S - 0.01
    assert "kvstore quota set --of-user job --rate N" in results[8][0].detail
    assert (account.requests, account.delayed, account.rejected) == (12, 4, 4)


def test_new_limit_counts_the_watches_that_are_open():
    bench, accounts = accounts_of(lambda: 0.0)
    pay = accounts.of(user("pay"))
    pay.add_watch()
    bench.limit(ROLE, watches=2)
    accounts.of(user("job")).add_watch()
    with pytest.raises(EtcdError, match="role 'pay' uses 2 of 2 watches"):
        accounts.of(user("job")).add_watch()
    accounts.of(user("shop")).add_watch()
    pay.remove_watch()
    accounts.of(user("job")).add_watch()
    assert accounts.of(user("job")).watches == 2


def test_rate_covers_the_last_seconds_and_idle_tokens_are_forgotten():
    now = [0.0]
    _, accounts = accounts_of(lambda: now[0])
    pay = accounts.of(user("pay"))
    accounts.of(user("an ACL token")).count()
    for _ in range(100):
        pay.count()
        now[0] += 0.125
        accounts.tick()
    assert pay.requests_per_s(now[0]) == 8
    assert {each.name for each in accounts.all()} == {"", "pay"}


def test_responses_to_a_flood_of_essential_requests_are_paced():
    now = [100.0]
    bench, accounts = accounts_of(lambda: now[0])
    bench.limit(ROLE, requests_per_s=0)
    bench.limit(Subject(SubjectKind.USER, b"shop"), watches=5)
    delays = [accounts.of(user("pay")).count_paced() for _ in range(2_000)]
    assert not any(delays[:499])
    assert delays[599] == pytest.approx(0.2)
    assert max(delays) == pytest.approx(0.5)
    assert not any(accounts.of(user("shop")).count_paced() for _ in range(2_000))
    now[0] += 0.6
    assert not accounts.of(user("pay")).count_paced()
