"""Tests of backend existence, and of how `explain` and `lint` report a missing backend."""

from __future__ import annotations

import pytest
import yaml

from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.gateway_api.backend_existence import backend_exists
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Host, host_of_service
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.names import ServiceName
from tests.support.mesh.endpoint_slices import service
from tests.support.mesh.gateway_api import route, rule
from tests.unit.extensions.mesh.builders import document

WEB = ServiceName("shop", "web")
HOST = host_of_service(WEB)


@pytest.mark.parametrize(
    ("kind", "spec", "exists"),
    [
        ("svc", "ports: [{port: 80}]", True),
        ("we", "{address: 10.0.0.1, labels: {app: web}}", True),
        ("we", "{address: 10.0.0.1, labels: {app: other}}", False),
        ("se", f"hosts: [{HOST.name}]", True),
        ("se", f"{{hosts: [{HOST.name}], exportTo: [far]}}", False),
        ("dr", "host: web", False),
    ],
)
def test_resources_that_declare_a_backend(kind: str, spec: str, exists: bool) -> None:
    assert backend_exists(Policies([document(kind, spec, "web")]), (), HOST, "shop") is exists


def test_registered_services_and_external_names_exist() -> None:
    assert backend_exists(Policies([]), {WEB}, HOST, "shop")
    assert not backend_exists(Policies([]), {ServiceName("far", "web")}, HOST, "shop")
    assert backend_exists(Policies([]), (), Host("api.example.com"), "shop")


def test_explain_and_lint_distinguish_missing_and_empty_backends() -> None:
    parents = [{"group": "", "kind": "Service", "name": "web"}]
    split = route("a", rule({"web": 3, "misspelt": 1}), parentRefs=parents)
    resources = read(yaml.dump_all((service("web"), split)), "f.yaml").resources
    found = explain(PushContext(Policies(resources), {}), "web", "shop").findings
    empty, missing = (each.text for each in found if "% of requests" in each.text)
    assert empty.endswith("75% of requests get a 503")
    assert missing == "misspelt.shop does not exist, so 25% of requests get a 500"
    (warning,) = check(resources, ())
    assert warning.text.endswith("misspelt is not registered in shop; requests get a 500 or 503")
