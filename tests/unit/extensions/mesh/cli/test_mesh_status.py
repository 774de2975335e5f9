"""Tests for resource status: generations, `mesh get`, `mesh wait` and permissions."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.client import Client, mesh
from kvstore.client import users as accounts
from kvstore.extensions.mesh.resources.model import LATER_KINDS, Kind
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.support.mesh.endpoint_slices import endpoint_slice
from tests.support.mesh.gateway_api import gateway, route, rule

NAMESPACE = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("status")) as member:
        apply(member, gateway(), route("typo", parentRefs=[{"name": "edge", "sectionName": "x"}]))
        yield member


def apply(member: MemberThread, *manifests: dict[str, Any]) -> None:
    with Client(member.address) as client:
        assert client.call(mesh.apply({"a.yaml": yaml.dump_all(manifests)})).accepted


def test_generations_count_changes_and_output_can_be_applied_again(member: MemberThread) -> None:
    def generations() -> set[int]:
        resource = json.loads(member.type("mesh get httproute a -w json").stdout)
        (parent,) = resource["status"]["parents"]
        observed = (each["observedGeneration"] for each in parent["conditions"])
        return {resource["metadata"]["generation"], *observed}

    apply(member, route("a", rule("one")), NAMESPACE)
    assert generations() == {1}
    apply(member, route("a", rule("two")))
    for form in ("yaml", "json"):
        output = member.type(f"mesh get -w {form}").stdout
        lines = member.type("mesh apply -f -", output).stdout.splitlines()
        assert {line.split()[-1] for line in lines} == {"unchanged"}
    assert generations() == {2}
    assert member.type("mesh delete httproute/a -n shop").exit_code == 0
    assert member.type("mesh delete ns shop").stdout == "Namespace shop/shop deleted\n"
    apply(member, route("a", rule("two")))
    assert generations() == {1}


def test_get_shows_the_reason_and_the_cause(member: MemberThread) -> None:
    result = member.type("mesh get httproute typo")
    assert result.stdout.endswith("Accepted=False (NoMatchingParent)\n")
    assert result.stderr.startswith("Gateway edge, x: Accepted=False (NoMatchingParent): ")


@pytest.mark.parametrize(
    ("arguments", "exit_code", "output"),
    [
        ("gtw edge --for condition=accepted", 0, "KubernetesGateway shop/edge condition met"),
        ("httproute typo --for Accepted=False", 0, "condition met"),
        ("gtw edge --for Accepted --for Programmed", 1, "Programmed=False (Pending): no gateway"),
        ("gtw/edge httproute/typo --for Accepted", 1, "HTTPRoute shop/typo: Gateway edge, x"),
        ("gtw edge", 1, "timed out after 0s"),
        ("gtw other", 1, "KubernetesGateway shop/other not found"),
        ("httproute typo --for Programmed", 128, "HTTPRoute has no condition Programmed"),
        ("gtw edge --for Ready", 128, "unknown condition 'Ready'"),
        ("gtw edge --for Accepted=yes", 128, "invalid status"),
    ],
)
def test_wait(member: MemberThread, arguments: str, exit_code: int, output: str) -> None:
    result = member.type(f"mesh wait -n shop --timeout 0s {arguments}")
    assert result.exit_code == exit_code
    assert output in result.output


def test_wait_returns_when_the_condition_is_met(member: MemberThread) -> None:
    apply(member, route("early", parentRefs=[{"name": "late"}]))
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(member.type, "mesh wait -n shop httproute early")
        apply(member, gateway(name="late"))
        assert waiting.result().exit_code == 0


def test_status_does_not_reveal_services_and_old_roles_keep_working(tmp_path: Path) -> None:
    with member_thread(tmp_path) as member, Client(member.address) as client:
        apply(member, gateway(), route("a", rule("secret")), NAMESPACE)
        prefixes = [f"/kvstore/mesh/{it.lower()}/shop/" for it in Kind if it not in LATER_KINDS]
        for name in ("root", "ann"):
            client.call(accounts.user_add(name, "pw"))
            client.call(accounts.role_add(name))
            client.call(accounts.user_grant_role(name, name))
        for prefix in prefixes:
            access = {"read": True, "write": True, "prefix": True}
            client.call(accounts.role_grant_permission("ann", prefix, **access))
        client.call(accounts.auth_enable())
        output = member.type("mesh get -n shop -w json --user=ann:pw").stdout
        labelled = {**NAMESPACE, "metadata": {"name": "shop", "labels": {"access": "public"}}}
        text = yaml.dump_all((labelled, endpoint_slice("web-1", "10.0.0.1"), gateway(name="own")))
        for command in ("lint", "diff", "apply", "delete"):
            result = member.type(f"mesh {command} -f - --user=ann:pw", text)
            assert "permission denied" not in result.output
            assert command == "lint" or "KubernetesGateway shop/own" in result.stdout
            assert command == "diff" or result.output.count("is skipped: it requires read") == 2
        stored = member.type("mesh get ns shop -w json --user=root:pw").stdout
    assert json.loads(stored) == NAMESPACE | {"spec": {}}
    found = {each["kind"]: each for each in json.loads(output)["items"]}
    assert found.keys() == {"Gateway", "HTTPRoute"}
    (parent,) = found["HTTPRoute"]["status"]["parents"]
    assert [each["status"] for each in parent["conditions"]] == ["True", "Unknown"]
