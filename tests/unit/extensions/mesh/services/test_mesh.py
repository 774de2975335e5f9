"""The Mesh service on a real member: atomic changes and key-based permissions."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, mesh
from kvstore.client import users as accounts
from kvstore.client.errors import KvError
from kvstore.errors import Code
from kvstore.extensions.mesh.manifests.apply_plan import Manifest, load
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.proxies import Proxy, RejectedResource
from kvstore.extensions.mesh.services import changes as mesh_changes
from kvstore.pb import mesh_pb2 as pb
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.support.in_process.mesh_services import proxy_services

KEY = "/kvstore/mesh/virtualservice/shop/payment"


def routes(name: str = "payment", namespace: str = "shop", timeout: str = "2s") -> str:
    return f"""\
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: {name}, namespace: {namespace}}}
spec:
  hosts: [{name}]
  http: [{{route: [{{destination: {{host: payment}}}}], timeout: {timeout}}}]
"""


def mode(name: str, namespace: str = "shop") -> str:
    """Returns a minimal PeerAuthentication manifest."""
    metadata = f"metadata: {{name: {name}, namespace: {namespace}}}"
    return f"{{apiVersion: security.istio.io/v1, kind: PeerAuthentication, {metadata}}}\n"


def strict() -> str:
    """Returns a mesh-wide STRICT PeerAuthentication manifest."""
    return mode("strict", "istio-system").replace("}}", "}, spec: {mtls: {mode: STRICT}}}")


def outcomes(response: Any) -> list[str]:
    assert response.accepted, response.problems
    return [pb.Outcome.Name(each.outcome) for each in response.documents]


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("mesh"), max_request_bytes=100_000) as member:
        yield member


@pytest.fixture
def client(member: MemberThread) -> Iterator[Client]:
    with Client(member.address, timeout=30) as client:
        yield client
        client.delete("/kvstore/mesh/", prefix=True)


def test_apply_is_not_limited_by_max_txn_ops(client: Client) -> None:
    text = "---\n".join(mode(f"m{number}") for number in range(130))
    before = client.status().header.revision
    response = client.call(mesh.apply({"many.yaml": text}))
    assert outcomes(response) == ["CREATED"] * 130
    assert response.revision == client.status().header.revision == before + 1
    assert outcomes(client.call(mesh.apply({"many.yaml": text}))) == ["UNCHANGED"] * 130
    assert client.status().header.revision == before + 1
    gone = client.call(mesh.delete(files={"many.yaml": text}))
    assert len(gone.deleted) == 130
    assert client.status().header.revision == before + 2


def test_apply_larger_than_max_request_bytes_is_rejected(client: Client) -> None:
    files = {
        f"{at}.yaml": routes(f"a{at}").replace("2s", f"2s, name: {'x' * 30_000}") for at in range(4)
    }
    with pytest.raises(KvError, match=r"total 1\d+ bytes.*limit of 100000"):
        client.call(mesh.apply(files))
    assert client.get_prefix("/kvstore/mesh/").kvs == ()


@pytest.mark.patches
def test_apply_does_not_overwrite_a_concurrent_change(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another client writes between the read and the write."""
    decide = mesh_changes._steps
    others = ["3s"]

    def overtaken(*arguments: Any) -> Any:
        while others:
            file = Manifest("other.yaml", routes(timeout=others.pop()).encode())
            client.put(KEY, load([file], Scope()).resources[0].value)
        return decide(*arguments)

    monkeypatch.setattr(mesh_changes, "_steps", overtaken)
    ours = {"ours.yaml": routes(timeout="5s") + "---\n" + mode("strict")}
    with pytest.raises(KvError, match="VirtualService shop/payment was modified") as refused:
        client.call(mesh.apply(ours))
    assert refused.value.code is Code.FAILED_PRECONDITION
    (left,) = client.get_prefix("/kvstore/mesh/").kvs
    assert b'"3s"' in left.value
    # Both clients apply the same value, so there is no conflict.
    others.append("7s")
    assert outcomes(client.call(mesh.apply({"same.yaml": routes(timeout="7s")}))) == ["UNCHANGED"]


def test_issuer_without_keys_is_rejected(client: Client) -> None:
    kind, name = "apiVersion: security.istio.io/v1\nkind: RequestAuthentication", "name: tokens"
    text = f"{kind}\nmetadata: {{{name}}}\nspec:\n  jwtRules:\n  - issuer: accounts\n"
    (problem,) = client.call(mesh.apply({"a.yaml": text})).problems
    why = "cannot verify tokens without the issuer's keys; add jwksUri"
    assert (problem.line, problem.field, problem.text) == (6, "spec.jwtRules[0]", why)
    assert not problem.is_warning
    # An invalid stored resource can still be deleted by its manifest.
    spec = {"jwtRules": [{"issuer": "accounts"}]}
    value = {"apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication", "spec": spec}
    value["metadata"] = {"name": "tokens", "namespace": "default"}
    client.put("/kvstore/mesh/requestauthentication/default/tokens", json.dumps(value))
    assert why in [each.text for each in client.call(mesh.lint()).problems]
    assert len(client.call(mesh.delete(files={"a.yaml": text})).deleted) == 1


@pytest.mark.parametrize("order", [("keyed", "open"), ("open", "keyed")])
def test_undecidable_routes_are_rejected(client: Client, order: tuple[str, str]) -> None:
    matches = {
        "keyed": {"queryParams": {"tier": {"regex": "pa.d"}}},
        "open": {"uri": {"prefix": "/"}},
    }

    def apply(name: str) -> list[str]:
        route = {"match": [matches[name]], "route": [{"destination": {"host": "payment"}}]}
        value = {
            "apiVersion": "networking.istio.io/v1",
            "kind": "VirtualService",
            "metadata": {
                "name": name,
                "annotations": {"kvstore/open": str(name == "open").lower()},
            },
            "spec": {"hosts": ["a.test"], "gateways": ["edge"], "http": [route]},
        }
        problems = client.call(mesh.apply({"a.json": json.dumps(value)})).problems
        return [each.text for each in problems if not each.is_warning]

    first, second = order
    assert apply(first) == []
    (error,) = apply(second)
    assert "the condition on parameter tier in VirtualService default/keyed" in error
    assert client.get(f"/kvstore/mesh/virtualservice/default/{second}") is None
    client.delete(f"/kvstore/mesh/virtualservice/default/{first}")


def test_invalid_keys_under_the_mesh_prefix_are_tolerated(client: Client) -> None:
    prefix = b"/kvstore/mesh/virtualservice/shop/"
    for odd in (b"payments\xff", b"payments/1", b"Payments"):
        client.put(prefix + odd, b"?")
    with pytest.raises(KvError, match=r"VirtualService shop/payments not found$"):
        client.call(mesh.delete([mesh.Name("vs", "payments", "shop")]))
    client.call(mesh.apply({"ours.yaml": routes()}))
    with pytest.raises(KvError, match=r"; did you mean VirtualService shop/payment\?$"):
        client.call(mesh.documents("vs", "payments", namespace="shop"))
    assert len(client.call(mesh.documents()).documents) == 4


def test_invalid_stored_value_is_reported_and_can_be_replaced(client: Client) -> None:
    client.put(KEY, "{}")
    client.put("/kvstore/mesh/odd", "x")
    found = client.call(mesh.documents()).documents
    assert [(each.name.name, bool(each.problem)) for each in found] == [
        ("/kvstore/mesh/odd", True),
        ("payment", True),
    ]
    assert outcomes(client.call(mesh.apply({"a.yaml": routes()}))) == ["CHANGED"]
    assert client.call(mesh.documents("vs")).documents[0].problem == ""


def test_explain_of_external_host_ignores_nacks_of_other_services(
    member: MemberThread, client: Client
) -> None:
    entry = """\
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api}
spec: {hosts: [api.example.com], ports: [{number: 80, name: http}], resolution: DNS}
"""
    assert outcomes(client.call(mesh.apply({"a.yaml": entry}))) == ["CREATED"]
    refused = RejectedResource("listener", "inbound|8080", "no dice", ())
    member.connect("unknown", Proxy("shop/payment/1", "envoy", "", "", 0, 0, (), (refused,), ()))
    response = client.call(mesh.explain("api.example.com"))
    assert response.passes
    assert "no dice" not in str(response)


def test_custom_mesh_domain(tmp_path: Path) -> None:
    rule = """\
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: payment}
spec: {host: payment, subsets: [{name: v1, labels: {version: v1}}]}
"""
    with member_thread(tmp_path) as member, Client(member.address, timeout=30) as client:
        proxy_services(member.api).discovery._config.domain = "example.org"
        member.register("payment-1", "v1")
        client.call(mesh.apply({"a.yaml": rule}))
        full = routes(namespace="default").replace(
            "host: payment", "host: payment.default.svc.example.org, subset: v1"
        )
        response = client.call(mesh.apply({"a.yaml": full}))
        assert outcomes(response) == ["CREATED"]
        assert not response.problems
        explanation = client.call(mesh.explain("payment"))
        assert {each.kind for each in explanation.documents} == {
            "DestinationRule",
            "VirtualService",
        }


def test_apply_requires_write_permission_on_the_keys(member: MemberThread) -> None:
    member.register("payment-1")
    member.register("order-1")
    with Client(member.address, timeout=30) as client:
        client.call(mesh.apply({"a.yaml": strict() + "---\n" + routes()}))
        for name in ("root", "shop"):
            client.call(accounts.user_add(name, name))
            client.call(accounts.role_add(name))
            client.call(accounts.user_grant_role(name, name))
        for key in ("/kvstore/mesh/virtualservice/shop/", "/kvstore/services/default/payment/"):
            both = {"read": True, "write": True, "prefix": True}
            client.call(accounts.role_grant_permission("shop", key, **both))
        client.call(accounts.auth_enable())
    with (
        Client(member.address, user="shop", password="shop", timeout=30) as shop,
        Client(member.address, user="root", password="root", timeout=30) as root,
    ):
        assert outcomes(shop.call(mesh.apply({"a.yaml": routes(timeout="9s")}))) == ["CHANGED"]
        for refused in (
            mesh.apply({"a.yaml": routes(timeout="1s") + "---\n" + mode("mine")}),
            mesh.apply({"a.yaml": mode("mine")}, dry_run=True),
            mesh.delete([mesh.Name("pa", "strict", "istio-system")]),
            mesh.documents(namespace="istio-system"),
            mesh.documents("pa", namespace="shop"),
            mesh.lint(namespace="istio-system"),
            mesh.explain("order"),
        ):
            with pytest.raises(KvError, match="permission denied"):
                shop.call(refused)
        assert len(shop.call(mesh.documents("vs", namespace="shop")).documents) == 1
        assert len(shop.call(mesh.documents()).documents) == 1
        assert shop.call(mesh.lint()).documents == 1
        assert shop.call(mesh.lint({"a.yaml": routes()})).unread == 1
        # Explain omits resources that the user may not read, and reports how many.
        assert "strict" not in str(shop.call(mesh.explain("payment")))
        assert shop.call(mesh.explain("payment")).unread == 1
        assert root.call(mesh.explain("payment")).unread == 0
        root.call(accounts.auth_disable())
