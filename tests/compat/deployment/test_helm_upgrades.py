"""Tests that an upgrade gives the same objects as a new installation, with each kind of patch.

Hooks are disabled, because their Secrets and quota are meant to depend on a release's history.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from tests.support.commits import PREVIOUS_RELEASE
from tests.support.kubernetes.helm import CHART, Release, chart_at
from tests.support.kubernetes.real import Api, api_server
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.timeout(900)]

Values = dict[str, Any]
MONITORING = "monitoring.coreos.com"
COLLECTIONS = {
    "": ("configmaps", "serviceaccounts", "services"),
    "apps": ("deployments", "statefulsets"),
    "batch": ("jobs",),
    "policy": ("poddisruptionbudgets",),
    "rbac.authorization.k8s.io": ("clusterrolebindings", "clusterroles", "rolebindings", "roles"),
    MONITORING: ("podmonitors", "prometheusrules"),
}
"""The resources of the chart, apart from the claims of a restore, which Helm never deletes."""
GENERATED = {
    *("uid", "resourceVersion", "generation", "creationTimestamp", "managedFields", "status"),
    *("clusterIP", "clusterIPs", "healthCheckNodePort"),
    *("controller-uid", "batch.kubernetes.io/controller-uid"),
}
"""The fields whose values the API server chooses."""
FIRST_ALLOCATED_NODE_PORT = 30086
"""Kubernetes allocates the lower node ports last, so those in the values below are never taken."""


class Helm(NamedTuple):
    program: str
    flags: tuple[str, ...]


HELMS = {
    "Helm 3": Helm("helm3", ()),
    "Helm 4": Helm("helm", ()),
    "Helm 4 client-side": Helm("helm", ("--server-side=false",)),
}


def dns(**service: Any) -> Values:
    return {"dns": {"enabled": True, "service": service}}


def service(number: int) -> Values:
    return {
        "type": "LoadBalancer",
        "labels": {"team": "a"},
        "annotations": {"internal": "true"},
        "nodePort": 30000 + number,
        "externalTrafficPolicy": "Local",
        "loadBalancerClass": "example.test/balancer",
        "loadBalancerSourceRanges": ["10.0.0.0/8"],
    }


APIS = ("dns", "consul", "eureka", "zookeeper")
ENABLED_APIS: Values = {api: {"enabled": True} for api in APIS}
RESOURCES = {"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "4Gi"}}
AGENT = {"enabled": True, "register": ["*"]}
BUCKET = {
    "destination": "s3://backups/a",
    "encryptionSecret": "key",
    "s3": {"endpoint": "https://s3.test", "credentialsSecret": "s3"},
}
CHANGES: dict[str, tuple[Values, Values]] = {
    "name": ({}, {"nameOverride": "other"}),
    "metadata": (
        {"agent": AGENT},
        {
            "agent": AGENT,
            "commonLabels": {"team": "a"},
            "commonAnnotations": {"note": "a"},
            "podLabels": {"tier": "1"},
            "podAnnotations": {"note": "b"},
            "serviceAccountAnnotations": {"role": "backups"},
        },
    ),
    "pods": (
        {"agent": AGENT},
        {
            "agent": AGENT,
            "image": {
                "repository": "other",
                "tag": "next",
                "pullPolicy": "Always",
                "pullSecrets": ["a", "b"],
            },
            "resources": RESOURCES,
            "antiAffinity": "preferred",
            "nodeSelector": {"disk": "ssd"},
            "tolerations": [{"key": "dedicated", "operator": "Exists"}],
            "priorityClassName": "high",
            "openShift": True,
            "podSecurityContext": {"supplementalGroups": [2000]},
        },
    ),
    "members": (
        {},
        {
            "replicas": 1,
            "confirmMembers": 1,
            "allowQuorumLoss": True,
            "clusterDomain": "example.test",
            "compactionRetention": "3h",
            "compactionQuotaPercent": 50,
            "extraArgs": ["--quota-backend-bytes=1073741824"],
            "extraEnv": [{"name": "KVSTORE_MAX_CLIENT_MEMORY_BYTES", "value": "100000000"}],
            "extraVolumes": [{"name": "audit", "emptyDir": {}}],
            "extraVolumeMounts": [{"name": "audit", "mountPath": "/audit"}],
        },
    ),
    "certificates": (
        {"tls": {"client": {"extraNames": ["db.example.test"]}}},
        {
            "tls": {
                "peer": {"secretName": "peer"},
                "client": {"secretName": "client", "requireCertificates": True},
            },
            "auth": {"enabled": True, "rootPasswordSecret": "root", "certificateSecret": "job"},
        },
    ),
    "no authentication": ({"agent": AGENT}, {"agent": AGENT, "auth": {"enabled": False}}),
    "APIs": ({}, ENABLED_APIS),
    "services": (
        ENABLED_APIS,
        {
            "service": service(0),
            **{
                api: {
                    "enabled": True,
                    "tls": api != "dns",
                    "service": {**service(number), "port": 1000 + number},
                }
                for number, api in enumerate(APIS, 1)
            },
        },
    ),
    "DNS port": (dns(), dns(port=5353)),
    "DNS allocated node port": (dns(), dns(type="NodePort")),
    "DNS node port": (dns(type="NodePort", nodePort=30010), dns(type="NodePort", nodePort=30011)),
    "backups": (
        {"backup": {"existingClaim": "backups"}},
        {"backup": {**BUCKET, "interval": "2h", "retainCount": 5, "retainAge": "9h"}},
    ),
    "restore": (
        {},
        {"restore": {"from": "latest", "source": BUCKET, "id": "a", "bumpRevision": 1000}},
    ),
    "migration": (
        {},
        {
            "restore": {
                "from": "latest",
                "source": {"existingClaim": "old"},
                "continueHistory": True,
                "extraArgs": ["--cluster-id=1"],
            }
        },
    ),
    "monitoring": (
        {},
        {"monitoring": {"podMonitor": True, "alertRules": True, "labels": {"team": "a"}}},
    ),
    "agent": ({}, {"agent": AGENT}),
    "agent settings": (
        {"agent": AGENT},
        {
            "agent": {
                "enabled": True,
                "replicas": 1,
                "cluster": "other",
                "register": ["default"],
                "onlyLabeled": True,
                "publish": ["default"],
                "tokenSecret": "token",
                "certificateSecret": "agent",
                "extraArgs": ["--debug"],
                "resources": RESOURCES,
            }
        },
    ),
}
"""Pairs of values. Each is upgraded to the other."""
PERMANENT_CHANGE: Values = {"initialClusterState": "existing"}
IMMUTABLE: Values = {"persistence": {"size": "20Gi", "storageClass": "fast"}}


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    require("helm")
    directory = tmp_path_factory.mktemp("kubernetes")
    with (
        make_cluster(directory / "storage") as storage,
        api_server(storage.endpoints.split(","), directory, {"authorization-mode": "RBAC"}) as port,
    ):
        for kind in ("PodMonitor", "PrometheusRule"):
            define_resource(Api(port), kind)
        yield port


def define_resource(api: Api, kind: str) -> None:
    """Stands in for the Prometheus Operator."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": MONITORING,
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": plural},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": f"{plural}.{MONITORING}"}, "spec": spec}
    api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    path = f"/apis/{MONITORING}/v1/{plural}"
    until(lambda: api.request("GET", path)[0] == 200, f"{plural} are served", timeout_s=60)


class Installation:
    """Applies values with one version of Helm, and returns the objects that result."""

    def __init__(self, port: int, directory: Path, helm: Helm) -> None:
        namespace = directory.name.lower().replace("_", "-")
        self.release = Release(port, namespace, directory, helm.program)
        self._flags = ("--no-hooks", *helm.flags)

    def apply(self, values: Values, chart: Path = CHART) -> dict[str, Any]:
        self.release.apply(values, *self._flags, chart=chart)
        self.release.run_dns_jobs()
        return self.objects()

    def reject(self, values: Values) -> str:
        return self.release.apply(values, *self._flags, fails=True)

    def objects(self) -> dict[str, Any]:
        objects = {}
        for group, plurals in COLLECTIONS.items():
            for plural in plurals:
                start = f"/apis/{group}/v1" if group else "/api/v1"
                path = f"{start}/{plural}?labelSelector=app.kubernetes.io/instance"
                status, body = self.release.api.request("GET", path)
                assert status == 200, body
                for each in body["items"]:
                    objects[f"{plural}/{each['metadata']['name']}"] = comparable(each)
        return objects


@pytest.fixture(params=HELMS)
def installation(
    request: pytest.FixtureRequest, port: int, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Installation]:
    installation = Installation(port, tmp_path_factory.mktemp("release"), HELMS[request.param])
    yield installation
    installation.release.uninstall()


def comparable(value: Any) -> Any:
    """Omits what the API server generates. Allocated node ports keep only their distance to that
    of the Service's first port."""
    if isinstance(value, list):
        return [comparable(each) for each in value]
    if not isinstance(value, dict):
        return value
    result = {key: comparable(each) for key, each in value.items() if key not in GENERATED}
    ports = [each for each in result.get("ports", ()) if "nodePort" in each]
    if ports and (first := ports[0]["nodePort"]) >= FIRST_ALLOCATED_NODE_PORT:
        for each in ports:
            each["nodePort"] -= first
    return result


@pytest.mark.parametrize("change", CHANGES)
def test_an_upgrade_equals_a_new_installation(installation: Installation, change: str) -> None:
    first, second = CHANGES[change]
    first_objects = installation.apply(first)
    upgraded = installation.apply(second)
    installation.release.uninstall()
    assert upgraded == installation.apply(second) != first_objects
    assert installation.apply(first) == first_objects


def test_a_node_port_can_be_chosen_after_one_was_allocated(installation: Installation) -> None:
    for values in (dns(), dns(type="NodePort"), dns(type="NodePort", nodePort=30020)):
        objects = installation.apply(values)
    ports = objects["services/kvstore-dns"]["spec"]["ports"]
    assert {each["protocol"]: each["nodePort"] for each in ports} == {"TCP": 30020, "UDP": 30020}


def test_kubectl_apply_returns_to_an_earlier_dns_port(port: int, tmp_path: Path) -> None:
    release = Release(port, "kubectl", tmp_path)
    for number in (53, 5353, 53):
        release.apply_without_hooks(dns(port=number))
        release.run_dns_jobs()
        ports = release.get("services", "kvstore-dns")["spec"]["ports"]
        assert {each["protocol"]: each["port"] for each in ports} == {"TCP": number, "UDP": number}
    release.delete_without_hooks(dns())


@pytest.mark.parametrize("earlier", [{}, ENABLED_APIS], ids=["defaults", "APIs"])
def test_an_upgrade_of_the_previous_release_equals_a_new_installation(
    installation: Installation, earlier: Values, tmp_path: Path
) -> None:
    values = {**ENABLED_APIS, **PERMANENT_CHANGE}
    expected = installation.apply(values)
    installation.release.uninstall()
    installation.apply(earlier, chart_at(PREVIOUS_RELEASE, tmp_path))
    assert installation.apply(values) == expected


def test_volumes_cannot_change(installation: Installation) -> None:
    before = installation.apply({})["statefulsets/kvstore"]
    for name, value in IMMUTABLE["persistence"].items():
        assert "is invalid" in installation.reject({"persistence": {name: value}})
    assert installation.objects()["statefulsets/kvstore"] == before


def settings(values: Values, path: str = "") -> dict[str, Any]:
    """Returns the values by their dotted paths."""
    found: dict[str, Any] = {}
    for name, value in values.items():
        found[path + name] = value
        if isinstance(value, dict):
            found |= settings(value, f"{path}{name}.")
    return found


def test_every_documented_value_is_changed() -> None:
    defaults = settings(yaml.safe_load((CHART / "values.yaml").read_text()))
    changed = set()
    for pair in (*CHANGES.values(), ({}, PERMANENT_CHANGE), ({}, IMMUTABLE)):
        first, second = (defaults | settings(each) for each in pair)
        changed |= {name for name in defaults if first[name] != second[name]}
    assert defaults.keys() - changed == set()
