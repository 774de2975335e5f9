"""The web UI's API and its event streams show a team what it may read, and nothing else."""

from __future__ import annotations

import json
from http.client import HTTPResponse
from typing import Any

import pytest

from tests.process.teams.users import SharedMember, User

pytestmark = [pytest.mark.integration, pytest.mark.process]


def next_event(stream: HTTPResponse) -> Any:
    """Returns the data of the next event, or None if the stream is closed."""
    for line in stream:
        if line.startswith(b"data: "):
            return json.loads(line.removeprefix(b"data: "))
    return None


def folders(user: User, prefix: str) -> dict[str, int]:
    return {each["prefix"]: each["count"] for each in user.api(f"keys?prefix={prefix}")["folders"]}


def test_a_token_replaces_the_password(member: SharedMember, pay: User) -> None:
    anonymous = User(member.server, "")
    login = anonymous.api("login", 200, "POST", {"user": "pay", "password": pay.token})
    assert User(member.server, login["token"]).api("overview")["user"] == "pay"
    error = anonymous.api("login", 401, "POST", {"user": "root", "password": pay.token})
    assert error["error"] == "login_needed"


def test_services_and_their_counts_are_filtered(caller: User) -> None:
    totals = caller.api("overview")["services"]
    assert (totals["total"], totals["instances"]) == (3, 3)
    listed = caller.api("services?namespace=shop")
    assert (listed["total"], listed["services"][0]["service"]) == (1, "cart")
    for path in (
        "services/cart",
        "services/cart/history",
        "services/cart/instances/1",
        "find/cart",
    ):
        assert "127.0.0.9" in json.dumps(caller.api(f"{path}?namespace=shop"))
    assert caller.api("cluster")["healthy"]


@pytest.mark.parametrize(
    ("path", "command"),
    [
        ("services?namespace=shop", "grant-namespace pay read shop"),
        ("services?namespace=missing", "grant-namespace pay read missing"),
        ("services/cart?namespace=shop", "grant-service pay cart -n shop"),
        ("events?services=*&namespace=shop", "grant-namespace pay read shop"),
        ("events?keys=/namespaces/shop/", "grant-namespace pay read shop"),
        ("keys?prefix=/namespaces/shop/", "grant-namespace pay read shop"),
        ("keys/%2Fother", "grant-permission pay read /other"),
    ],
)
def test_a_denial_names_the_remedy(pay: User, path: str, command: str) -> None:
    error = pay.api(path, 403)
    assert (error["error"], error["message"]) == ("forbidden", "permission denied")
    assert f"`kvstore role {command}`" in error["do"]


def test_keys_and_their_counts_are_filtered(member: SharedMember, pay: User) -> None:
    resources = [f"/kvstore/mesh/futurekind/{each}/name" for each in ("pay", "shop")]
    for key in resources:
        member.root.must("put", key, "{}")
    assert folders(pay, "/namespaces/") == {"/namespaces/pay/": 1}
    assert folders(pay, "/kvstore/mesh/futurekind/") == {"/kvstore/mesh/futurekind/pay/": 1}
    inner = folders(pay, "/kvstore/")
    assert (inner["/kvstore/services/"], inner["/kvstore/mesh/"]) == (2, 1)
    assert folders(pay, "") == {"/": sum(inner.values()) + 1}
    for key in resources:
        member.root.must("del", key)


def test_a_team_sees_only_its_own_usage(member: SharedMember, pay: User) -> None:
    def rows(user: User) -> dict[tuple[str, str], Any]:
        return {(each["kind"], each["name"]): each for each in user.api("usage")["usage"]}

    for team in ("pay", "shop"):
        member.root.must("quota", "set", "-n", team, "--instances=9", "--role", team, "--leases=7")
    own = rows(pay)
    assert own.keys() == {("namespace", "pay"), ("user", "pay"), ("role", "pay")}
    assert own["namespace", "pay"]["limits"] == {"instances": 9}
    assert own["namespace", "pay"]["used"]["instances"] == 2
    assert own["role", "pay"]["used"].keys() == {"leases", "watches", "rate"}
    assert {("namespace", "shop"), ("user", "root"), ("role", "shop")} < rows(member.root).keys()
    for team in ("pay", "shop"):
        member.root.must("quota", "remove", "-n", team)
        member.root.must("quota", "remove", "--role", team)


def test_a_stream_of_services_follows_grants(member: SharedMember) -> None:
    user = member.add_reader("viewer")
    with user.request("GET", "/api/v1/events?services=*") as stream:
        assert stream.readline() == b"retry: 1000\n"
        member.root.must("role", "grant-service", "viewer", "cart", "-n", "shop")
        event = next_event(stream)
        assert event["anew"]
        for service in ("stock", "cart"):
            member.root.must("service", "status", service, "1", "DEGRADED", "-n", "shop")
        assert [each["service"] for each in next_event(stream)["services"]] == ["cart"]
    for service in ("stock", "cart"):
        member.root.must("service", "status", service, "1", "--release", "-n", "shop")
    revision = user.api("services")["revision"]
    member.root.must("role", "revoke-service", "viewer", "cart", "-n", "shop")
    with user.request("GET", f"/api/v1/events?services=*&after={revision}") as stream:
        assert next_event(stream)["anew"]


def test_a_stream_of_keys_is_filtered_and_follows_grants(member: SharedMember) -> None:
    user = member.add_reader("browser")

    def put_both() -> None:
        for namespace in ("shop", "pay"):
            member.root.must("put", f"/namespaces/{namespace}/a", "changed")

    with user.request("GET", "/api/v1/events?keys=/") as stream:
        assert stream.readline() == b"retry: 1000\n"
        put_both()
        event = next_event(stream)
        assert [each["key"] for each in event["events"]] == ["/namespaces/pay/a"]
        member.root.must("role", "grant-namespace", "browser", "read", "shop")
        assert next_event(stream) is None
    with user.request("GET", f"/api/v1/events?keys=/&after={event['revision']}") as stream:
        assert next_event(stream)["anew"]
        put_both()
        assert next_event(stream)["events"][0]["key"] == "/namespaces/shop/a"


@pytest.mark.parametrize("prefix", ["/", "/kvstore/mesh/sidecar/"])
def test_a_stream_of_keys_reports_the_first_resource_of_a_kind(
    member: SharedMember, pay: User, prefix: str
) -> None:
    key = "/kvstore/mesh/sidecar/pay/first"
    with pay.request("GET", f"/api/v1/events?keys={prefix}") as stream:
        assert stream.readline() == b"retry: 1000\n"
        member.root.must("put", key, "{}")
        member.root.must("del", key)
        pay.must("put", "/namespaces/pay/a", "value")
        assert next_event(stream)["events"][0]["key"] == key
