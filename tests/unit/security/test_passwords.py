"""Tests of password verification, fairness between sources and backoff after failures."""

from __future__ import annotations

import asyncio
import base64
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from kvstore.errors import PASSWORD_TOO_LONG, TOO_MANY_REQUESTS, EtcdError
from kvstore.security import passwords as module
from kvstore.security.passwords import Passwords
from tests.support.event_loops import in_real_time, on_loop
from tests.support.time_limits import until_async


@on_loop
async def test_only_correct_password_matches() -> None:
    passwords = Passwords(4)
    hashed = base64.b64decode(await passwords.hash("x" * 72, "a"))
    assert hashed.startswith(b"$2a$04$")
    assert await passwords.matches("al", "x" * 72, hashed, "a")
    assert not await passwords.matches("al", "x" * 71, hashed, "a")
    for no_hash in (None, b"", b"$2b$", b"junk"):
        assert not await passwords.matches("al", "x", no_hash, "a")
    nul = base64.b64decode(await passwords.hash("", "a"))
    assert await passwords.matches("al", "", nul, "a")
    with pytest.raises(EtcdError) as raised:
        await passwords.hash("x" * 73, "a")
    assert raised.value == PASSWORD_TOO_LONG


@on_loop
async def test_sources_share_threads_fairly_and_floods_are_rejected() -> None:
    # With one thread, jobs finish in the order of their dispatch, even if the host preempts one.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await module._load_bcrypt()
    passwords = Passwords(4)
    done: list[str] = []

    async def one(source: str) -> None:
        await passwords.hash("x", source)
        done.append(source)

    flood = [asyncio.create_task(one("flood")) for _ in range(60)]
    await asyncio.sleep(0)
    await one("other")
    assert done.index("other") <= 6, (
        "two are running, two are queued, and the loop may lag by a step"
    )
    outcomes = await asyncio.gather(*flood, return_exceptions=True)
    assert TOO_MANY_REQUESTS in outcomes
    assert done.count("flood") >= 50


@in_real_time("the test blocks threads while it sleeps")
async def test_canceled_requests_do_not_exceed_thread_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun: list[bytes] = []
    go_on = threading.Event()

    class Slow:
        @staticmethod
        def gensalt(_cost: int, prefix: bytes) -> bytes:
            return prefix

        @staticmethod
        def hashpw(password: bytes, _salt: bytes) -> bytes:
            begun.append(password)
            assert go_on.wait(60)
            return password

    async def library() -> type[Slow]:
        return Slow

    monkeypatch.setattr(module, "_load_bcrypt", library)
    passwords = Passwords(4)
    left = [asyncio.create_task(passwords.hash(word, "a")) for word in "12"]
    await until_async(lambda: len(begun) >= 2)
    for task in left:
        task.cancel()
    await asyncio.gather(*left, return_exceptions=True)
    third = asyncio.create_task(passwords.hash("3", "a"))
    await asyncio.sleep(0.05)
    concurrent = len(begun)
    go_on.set()
    assert concurrent == 2
    assert base64.b64decode(await third) == b"3"


@on_loop
async def test_backoff_applies_only_to_same_source_and_user(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waits: list[float] = []
    sleep = asyncio.sleep

    async def noted(seconds: float, *more: Any) -> None:
        if seconds:
            waits.append(seconds)
        await sleep(0)

    passwords = Passwords(4)
    hashed = base64.b64decode(await passwords.hash("right", "a"))
    monkeypatch.setattr(module.asyncio, "sleep", noted)
    for _ in range(8):
        assert not await passwords.matches("al", "wrong", hashed, "a")
    assert waits == [0.25, 0.5, 1.0]
    assert await passwords.matches("al", "right", hashed, "b")
    assert await passwords.matches("bo", "right", hashed, "a")
    assert waits == [0.25, 0.5, 1.0]
    assert await passwords.matches("al", "right", hashed, "a"), "delayed but accepted"
    assert await passwords.matches("al", "right", hashed, "a")
    assert waits == [0.25, 0.5, 1.0, 2.0]


@on_loop
async def test_concurrent_guesses_do_not_bypass_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    passwords = Passwords(4)
    hashed = base64.b64decode(await passwords.hash("right", "a"))
    monkeypatch.setattr(module, "_LONGEST_WAIT_S", 0.05)
    monkeypatch.setattr(module, "_FIRST_WAIT_S", 0.05)
    began = asyncio.get_running_loop().time()
    guesses = [
        asyncio.create_task(passwords.matches("al", "wrong", hashed, "a")) for _ in range(60)
    ]
    await asyncio.sleep(0.01)
    assert await passwords.matches("al", "right", hashed, "b"), "another source is not delayed"
    outcomes = await asyncio.gather(*guesses, return_exceptions=True)
    took = asyncio.get_running_loop().time() - began
    looked_at = outcomes.count(False)
    assert outcomes.count(TOO_MANY_REQUESTS) == 60 - looked_at
    # Since Python 3.14, the first attempts may finish and free capacity before the last ones start.
    assert 50 <= looked_at <= 50 + module._FREE_FAILURES
    assert took > 0.05 * (looked_at - 2 * module._FREE_FAILURES)


@on_loop
async def test_many_concurrent_correct_logins_succeed() -> None:
    passwords = Passwords(4)
    hashed = base64.b64decode(await passwords.hash("right", "a"))
    logins = [passwords.matches("al", "right", hashed, "a") for _ in range(50)]
    assert all(await asyncio.gather(*logins))
    assert not passwords._attempts


@pytest.mark.integration
@on_loop
async def test_unknown_user_names_are_not_retained() -> None:
    class Name(str):
        """Stands in for a name that may be as long as a request."""

    name = Name("al")
    reference = weakref.ref(name)
    passwords = Passwords(4)
    assert not await passwords.matches(name, "wrong", None, "a")
    del name
    gc.collect()
    assert reference() is None
