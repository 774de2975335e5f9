"""Changing an EndpointSlice requires the permission to register instances of its service."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.client import Client, mesh
from kvstore.client import users as accounts
from kvstore.client.errors import KvError
from tests.support.in_process.member_thread import member_thread
from tests.support.mesh.endpoint_slices import endpoint_slice

pytestmark = pytest.mark.integration


def applying(*manifests: dict[str, Any]) -> Any:
    return mesh.apply({"a.yaml": yaml.dump_all(manifests)})


def test_a_slice_requires_permission_for_its_old_and_its_new_service(tmp_path: Path) -> None:
    own, foreign = endpoint_slice("web-1", "10.0.0.1"), endpoint_slice("payment-1", "10.0.0.2")
    with member_thread(tmp_path) as member:
        with Client(member.address, timeout=30) as client:
            client.call(applying(foreign))
            for name in ("root", "web"):
                client.call(accounts.user_add(name, name))
                client.call(accounts.role_add(name))
                client.call(accounts.user_grant_role(name, name))
            for key in ("/kvstore/mesh/", "/kvstore/services/shop/web/"):
                access = {"read": True, "write": True, "prefix": True}
                client.call(accounts.role_grant_permission("web", key, **access))
            client.call(accounts.auth_enable())
        with Client(member.address, user="web", password="web", timeout=30) as client:
            assert client.call(applying(own)).accepted
            denial = "prefix /kvstore/services/shop/payment/"
            for manifest in (
                endpoint_slice("payment-2", "10.0.0.1"),
                endpoint_slice("web-1", labels=foreign["metadata"]["labels"]),
                endpoint_slice("payment-1", labels=own["metadata"]["labels"]),
            ):
                response = client.call(applying(manifest))
                assert not response.documents
                assert denial in response.problems[0].text
            with pytest.raises(KvError, match=denial):
                client.call(mesh.delete([mesh.Name("endpointslice", "payment-1", "shop")]))
            assert (
                len(client.call(mesh.documents("endpointslices", namespace="shop")).documents) == 2
            )
            assert client.call(mesh.delete([mesh.Name("endpointslice", "web-1", "shop")])).deleted
