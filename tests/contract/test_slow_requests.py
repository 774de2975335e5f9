"""Every API logs its slow requests, without values or credentials."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from kvstore.pb import v3lock_pb2  # noqa: F401 - for message_types
from tests.contract.declarations import DNS, HTTP
from tests.contract.drivers import DRIVERS, VALUE, ConsulKeys, Driver, new_name
from tests.contract.members import TIMEOUT_S, Credential, Member, single_member
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

AUTH = "/etcdserverpb.Auth/"
PASSWORD = "hunter2-never-logged"
BY_API = {each.api: each for each in reversed(DRIVERS) if each.listener != DNS}
BY_API["consul"] = ConsulKeys  # a registration has its name in the body


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    flags = ["--experimental-warning-unary-request-duration=1ns", "--bcrypt-cost=4"]
    with single_member(tmp_path_factory.mktemp("slow"), flags) as member:
        member.rpc(f"{AUTH}UserAdd", name="root", password=PASSWORD)
        member.rpc(f"{AUTH}UserGrantRole", user="root", role="root")
        member.rpc(f"{AUTH}AuthEnable")
        yield member


@pytest.fixture(scope="module")
def root(member: Member) -> Credential:
    token = member.rpc(f"{AUTH}Authenticate", name="root", password=PASSWORD).token
    return Credential("root", token=token)


def logged(member: Member, api: str, text: str) -> list[dict[str, Any]]:
    """Waits for a line that contains `text`, and returns all lines of the API."""

    def lines() -> list[str]:
        return [each for each in member.server.log().split("\n")[:-1] if f'"api": "{api}"' in each]

    until(lambda: any(text in each for each in lines()), f"{api} logs {text}")
    return [json.loads(each) for each in lines()]


@pytest.mark.parametrize("driver", BY_API.values(), ids=BY_API)
def test_user_target_and_size_are_logged(
    member: Member, root: Credential, driver: type[Driver]
) -> None:
    credential = root if "token" in driver.logins else Credential("root", PASSWORD)
    driver(member, credential).write(name := new_name())
    line = next(each for each in logged(member, driver.api, name) if name in str(each["targets"]))
    assert (line["msg"], line["user"]) == ("slow request", "root")
    assert line["remote"].startswith("ipv4:127.0.0.1:")
    assert line["request_bytes"] >= len(VALUE)
    assert line["response_bytes"] is not None
    for secret in (VALUE, PASSWORD, root.token):
        assert secret not in member.server.log()


def test_waiting_by_design_is_not_slow(member: Member, root: Credential) -> None:
    def get(listener: str, path: str) -> None:
        url = f"http://127.0.0.1:{member.ports[listener]}{path}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {root.token}"})
        with suppress(urllib.error.HTTPError), urllib.request.urlopen(request, timeout=TIMEOUT_S):
            pass

    lease = member.rpc("/etcdserverpb.Lease/LeaseGrant", root, TTL=60).ID
    member.rpc("/v3lockpb.Lock/Lock", root, name=b"lock", lease=lease)
    member.rpc("/etcdserverpb.KV/Range", root, key=b"last")
    assert "Lock/Lock" not in str(logged(member, "grpc", "last"))

    get(HTTP, "/api/v1/events")
    get("listen-consul", "/v1/kv/blocking?index=999&wait=1ms")
    get("listen-consul", f"/v1/acl/info/{PASSWORD}")
    get("listen-consul", f"/v1/kv/last?recurse=;token={PASSWORD}&token={PASSWORD}")
    lines = logged(member, "consul", "last")
    assert [each["targets"] for each in lines[-2:]] == [
        [{"path": "/v1/acl/info/…"}],
        [{"path": "/v1/kv/last", "recurse": ""}],
    ]
    get(HTTP, "/last")
    logged(member, "http", "/last")
    for text in ("blocking", "/events", "/v3/", PASSWORD):
        assert text not in member.server.log()
