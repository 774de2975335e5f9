"""The permissions of an apply are checked when its entry is applied."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.api.store import StoreApi
from kvstore.client import Client, config, users
from kvstore.client.errors import KvError
from tests.support.in_process.member_thread import member_thread

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("revoked", ["role", "token"])
def test_revocation_before_the_commit_stops_an_apply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, revoked: str
) -> None:
    with member_thread(tmp_path) as member:
        with Client(member.address, timeout=30) as client:
            for name in ("root", "shop"):
                client.call(users.user_add(name, name))
                client.call(users.role_add(name))
                client.call(users.user_grant_role(name, name))
            access = {"read": True, "write": True, "prefix": True}
            client.call(users.role_grant_permission("shop", "/shop/", **access))
            client.call(users.auth_enable())
        with Client(member.address, user="root", password="root", timeout=30) as root:
            token = root.call(users.token_create("deploy", "shop"))
            revocation = {
                "role": users.user_revoke_role("shop", "shop"),
                "token": users.token_revoke("deploy"),
            }[revoked]
            transact = StoreApi.transact

            async def revoke_and_transact(*arguments: Any) -> int:
                await asyncio.to_thread(root.call, revocation)
                return await transact(*arguments)

            with Client(member.address, token=token, timeout=30) as shop:
                shop.call(config.apply("/shop/", {"host": "first"}))
                monkeypatch.setattr(StoreApi, "transact", revoke_and_transact)
                with pytest.raises(KvError, match=r"permission denied|invalid auth token"):
                    shop.call(config.apply("/shop/", {"host": "second"}))
            assert root.get("/shop/host").value == b"first"
