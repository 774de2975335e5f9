"""Tests the Helm chart with Helm and a real API server, and runs the members that it describes."""

from __future__ import annotations

import base64
import json
import os
import shutil
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import pytest
import yaml
from cryptography import x509

from kvstore.base.disk_size import required_disk_bytes
from kvstore.base.network.peer_policy import PeerPolicy
from kvstore.server.config import build_config
from kvstore.server.settings import read_settings
from tests.support.builds import ROOT
from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.commits import PREVIOUS_RELEASE
from tests.support.external.s3 import AWS_ENVIRONMENT, s3_server
from tests.support.kubernetes.helm import CHART, Release, chart_at, helm, render
from tests.support.kubernetes.real import Api, api_server, write_kubeconfig
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.timeout(900)]

OPENSHIFT = "security.openshift.io/v1"
RBAC = "rbac.authorization.k8s.io"
PASSWORDS = "kvstore-passwords"
PODS = ("kvstore-0", "kvstore-1", "kvstore-2")
EVERYTHING: dict[str, Any] = {
    "image": {"repository": "kvstore", "tag": "1", "pullSecrets": ["pull"]},
    "tls": {
        "peer": {"secretName": "peer"},
        "client": {"secretName": "client", "requireCertificates": True},
    },
    "persistence": {"storageClass": "fast"},
    "antiAffinity": "preferred",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "podAnnotations": {"note": "a: b\n{{ c }}"},
    "extraArgs": ["--log-level=warn", "--dns-user=dns"],
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "extraVolumes": [{"name": "audit", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "audit", "mountPath": "/audit"}],
    "backup": {"existingClaim": "b", "retainCount": 0, "retainAge": "9h", "encryptionSecret": "k"},
    "restore": {"from": "latest", "id": "first", "bumpRevision": 1000000000},
    "commonLabels": {"team": "a"},
    "commonAnnotations": {"note": "a: b"},
    "podLabels": {"tier": "1"},
    "auth": {"enabled": True, "rootPasswordSecret": "root", "certificateSecret": "job"},
    "service": {"type": "NodePort", "nodePort": 32379, "labels": {"team": "b"}},
    "dns": {
        "enabled": True,
        "service": {
            "type": "LoadBalancer",
            "annotations": {"internal": "true"},
            "externalTrafficPolicy": "Local",
            "loadBalancerSourceRanges": ["10.0.0.0/8"],
        },
    },
    **{api: {"enabled": True, "tls": True} for api in ("consul", "eureka", "zookeeper")},
    "agent": {
        "enabled": True,
        "register": ["*"],
        "publish": ["default/a", "default/b"],
        "tokenSecret": "token",
        "certificateSecret": "agent",
    },
}


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    require("helm")
    directory = tmp_path_factory.mktemp("kubernetes")
    with (
        make_cluster(directory / "storage") as storage,
        api_server(storage.endpoints.split(","), directory, {"authorization-mode": "RBAC"}) as port,
    ):
        yield port


@pytest.mark.parametrize("values", [{}, {"replicas": 1}, EVERYTHING])
def test_lint(values: dict[str, Any]) -> None:
    assert "0 chart(s) failed" in helm("lint", "--strict", str(CHART), values=values)


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"image": {"repository": ""}}, "image.repository is not set"),
        ({"replica": 5}, "replica"),
        ({"replicas": 0}, "replicas"),
        ({"backup": {"s3": {"endpiont": "x"}}}, "endpiont"),
        ({"backup": {"destination": "/backups"}}, "destination"),
        ({"backup": {"retainCount": 0}}, "need a destination"),
        ({"backup": {"destination": "s3://b", "existingClaim": "b"}}, "choose one"),
        ({"restore": {"continueHistory": True, "bumpRevision": 1}}, "keeps the backup's revision"),
        (
            {
                "backup": {"existingClaim": "b"},
                "extraEnv": [{"name": "KVSTORE_BACKUP_INTERVAL", "valueFrom": {"fieldRef": {}}}],
            },
            "set compactionRetention",
        ),
        ({"tls": {"peer": {"secretName": "a"}, "client": {"secretName": "a"}}}, "separate CAs"),
        ({"tls": {"client": {"requireCertificates": True}}}, "needs tls.client.secretName"),
        ({"extraArgs": ["--force-new-cluster"]}, "extraArgs cannot contain"),
        ({"extraEnv": [{"name": "ETCD_FORCE_NEW_CLUSTER"}]}, "extraEnv cannot contain"),
        ({"extraEnv": [{"name": "KVSTORE_WAL_DIR"}]}, "extraEnv cannot contain"),
        ({"extraEnv": [{"name": "KVSTORE_AUTO_COMPACTION_RETENTION"}]}, "has no effect"),
        ({"extraEnv": [{"name": "ETCD_PEER_CLIENT_CERT_AUTH"}]}, "has no effect"),
        ({"compactionQuotaPercent": 95}, "compactionQuotaPercent"),
        (
            {
                "compactionQuotaPercent": 9,
                "extraEnv": [{"name": "ETCD_QUOTA_BACKEND_BYTES", "value": "-1"}],
            },
            "without a quota",
        ),
        ({"agent": {"enabled": True}}, "nothing to synchronize"),
        ({"agent": {"register": ["*"]}}, "agent.enabled"),
        ({"enabled": False}, "condition: kvstore.enabled"),
        ({"auth": {"enabled": "yes"}}, "enabled"),
        ({"extraArgs": ["--peer-client-cert-auth=false"]}, "bypass authentication"),
        ({"extraArgs": ["--listen-peer-urls=http://0.0.0.0:2380"]}, "bypass authentication"),
        ({"extraEnv": [{"name": "ETCD_ROOT_PASSWORD", "value": "a"}]}, "cannot set root's"),
        ({"auth": {"rootPasswordSecret": "root"}}, "set auth.enabled"),
        ({"service": {"nodePort": 30000}}, "set service.type"),
        ({"service": {"port": 1}}, "port"),
        ({"dns": {"tls": True}}, "tls"),
        ({"dns": {"enabled": True}, "extraArgs": ["--listen-dns=:53"]}, "dns.enabled sets"),
        ({"podLabels": {"app.kubernetes.io/name": "x"}}, "app.kubernetes.io/name"),
        ({"tls": EVERYTHING["tls"], "consul": {"enabled": True}}, "without a certificate"),
        ({"tls": EVERYTHING["tls"], "dns": {"enabled": True}}, "without a certificate"),
        ({"auth": {"enabled": True}, "dns": {"enabled": True}}, "put --dns-user=NAME"),
        ({"restore": {"from": "latest", "id": "a"}}, "need a destination"),
        ({"restore": {"source": {"s3": {"endpoint": "http://a"}}}}, "restore.source.s3 has no"),
    ],
)
def test_invalid_values_are_rejected(values: dict[str, Any], error: str) -> None:
    assert error in helm("template", str(CHART), values=values, fails=True)


def named(resources: list[Any]) -> dict[tuple[str, str], Any]:
    by_name = {(each["kind"], each["metadata"]["name"]): each for each in resources}
    assert len(by_name) == len(resources)
    return by_name


def parent_chart(directory: Path, *aliases: str) -> Path:
    """Creates a chart that depends on this one under each alias."""
    parent = directory / "parent"
    shutil.copytree(CHART, parent / "charts/kvstore")
    dependencies = [
        {"name": "kvstore", "version": "*", "alias": each, "condition": f"{each}.enabled"}
        for each in aliases
    ]
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    return parent


def test_aliases_with_different_names_are_separate_clusters(tmp_path: Path) -> None:
    monitoring = {"podMonitor": True, "alertRules": True}
    values = {
        "global": {"imageRegistry": "mirror.example", "imagePullSecrets": ["a", {"name": "b"}]},
        "locks": {
            "enabled": True,
            "nameOverride": "locks",
            "image": {"repository": "team/kv"},
            "monitoring": monitoring,
        },
        "Service_Registry": {"image": {"repository": "own.example/kv"}},
        "unused": {"enabled": False},
    }
    parent = parent_chart(tmp_path, "locks", "Service_Registry", "unused")
    text = helm("template", "shop", str(parent), values=values)
    resources = named([each for each in yaml.safe_load_all(text) if each])
    pods = {
        name: each["spec"]["template"]
        for (kind, name), each in resources.items()
        if kind == "StatefulSet"
    }
    assert {
        name: pod["spec"]["containers"][0]["image"].split(":")[0] for name, pod in pods.items()
    } == {
        "shop-locks": "mirror.example/team/kv",
        "shop-kvstore": "own.example/kv",
    }
    for name, pod in pods.items():
        assert pod["spec"]["imagePullSecrets"] == [{"name": "a"}, {"name": "b"}]
        selector = resources["Service", name]["spec"]["selector"].items()
        assert [
            each for each in pods.values() if selector <= each["metadata"]["labels"].items()
        ] == [pod]
    (endpoint,) = resources["PodMonitor", "shop-locks"]["spec"]["podMetricsEndpoints"]
    assert endpoint["relabelings"][-1]["replacement"] == "default/shop-locks-kvstore"
    assert resources["PrometheusRule", "shop-locks"]["spec"]["groups"]


def test_labels_annotations_and_services() -> None:
    resources = named(render({**EVERYTHING, "restore": {}}))
    for key, each in resources.items():
        assert each["metadata"]["labels"]["team"] == "ab"[key == ("Service", "kvstore")], key
        assert each["metadata"]["annotations"]["note"] == "a: b", key
    dns = resources["Service", "kvstore-dns"]
    assert dns["metadata"]["annotations"]["internal"] == "true"
    assert (dns["spec"]["type"], dns["spec"]["externalTrafficPolicy"]) == ("LoadBalancer", "Local")
    assert resources["Service", "kvstore"]["spec"]["ports"][0]["nodePort"] == 32379
    members = resources["StatefulSet", "kvstore"]["spec"]
    assert members["template"]["metadata"]["labels"]["tier"] == "1"
    assert members["selector"]["matchLabels"].keys().isdisjoint({"tier", "team"})


@pytest.mark.parametrize(
    ("setting", "api", "has_ids"),
    [("auto", "", True), ("auto", OPENSHIFT, False), (True, "", False), (False, OPENSHIFT, True)],
)
def test_openshift_assigns_the_ids(setting: object, api: str, has_ids: bool) -> None:
    for restore in ({}, EVERYTHING["restore"]):
        values = {**EVERYTHING, "openShift": setting, "restore": restore}
        for each in render(values, f"--api-versions={api}"):
            if each["kind"] in ("StatefulSet", "Deployment", "Job"):
                context = each["spec"]["template"]["spec"]["securityContext"]
                assert context["runAsNonRoot"]
                ids = [context.get(name) for name in ("runAsUser", "runAsGroup", "fsGroup")]
                assert ids == [10001 if has_ids else None] * 3


def test_upgrading_a_release_of_an_earlier_chart(port: int, tmp_path: Path) -> None:
    release = Release(port, "earlier", tmp_path)
    image = {"repository": "kvstore", "tag": "same"}  # the default is each chart's own version
    values = {"image": image, "backup": {"existingClaim": "b", "encryptionSecret": "k"}}
    release.apply(values, chart=chart_at(PREVIOUS_RELEASE, tmp_path))
    certificate = release.secret("kvstore-client-tls")
    release.apply(values)
    members = release.get("statefulsets", "kvstore", "apps")["spec"]

    aliased = {"db": values}
    parent = parent_chart(tmp_path, "db")
    release.apply(aliased, chart=parent)
    assert release.get("statefulsets", "kvstore", "apps")["spec"] == members
    release.apply({**values, "commonLabels": {"team": "a"}})
    assert release.get("statefulsets", "kvstore", "apps")["spec"] == members

    consul = {"consul": {"enabled": True, "tls": True}}
    release.apply(consul)  # The certificate already has the names of that Service.
    renamed = {"tls": {"client": {"extraNames": ["db.example"]}}}
    assert "not generated for the names db.example" in release.apply(renamed, fails=True)
    release.apply({"consul": {"enabled": True}, "podLabels": {"a": "b"}, "openShift": True})
    assert release.secret("kvstore-client-tls") == certificate


def flag_values(members: Any, flag: str) -> list[str]:
    (container,) = members["spec"]["template"]["spec"]["containers"]
    return [each.partition("=")[2] for each in container["args"] if each.startswith(f"--{flag}=")]


OWN_PERCENT = [{"name": "KVSTORE_AUTO_COMPACTION_QUOTA_PERCENT", "value": "20"}]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, []),
        ({"compactionQuotaPercent": None}, []),
        ({"compactionQuotaPercent": 30}, ["30"]),
        ({"compactionQuotaPercent": 100}, ["100"]),
        ({"compactionQuotaPercent": 0}, ["0"]),
        ({"compactionQuotaPercent": "0"}, ["0"]),
        ({"compactionRetention": "0", "compactionQuotaPercent": "50"}, ["50"]),
        ({"compactionRetention": 0}, ["0"]),
        ({"compactionRetention": "0h0m"}, ["0"]),
        ({"compactionRetention": 0, "extraEnv": OWN_PERCENT}, []),
        ({"extraArgs": ["--auto-compaction-quota-percent=20"]}, ["20"]),
        ({"extraArgs": ["--quota-backend-bytes=-1"]}, []),
    ],
)
def test_compaction_by_size_is_left_to_the_server_unless_it_is_set(
    values: dict[str, Any], expected: list[str]
) -> None:
    members = named(render(values))["StatefulSet", "kvstore"]
    assert flag_values(members, "auto-compaction-quota-percent") == expected


@pytest.mark.parametrize(
    ("limit", "flags", "expected"),
    [
        ("2Gi", [], ["1073741824"]),
        ("1.5G", [], ["750000000"]),
        (4_000_000_000, [], ["2000000000"]),
        ("64Mi", [], ["50331648"]),
        ("512Mi", ["--max-request-bytes=10000000"], ["320000000"]),
        ("2Gi", ["--max-client-memory-bytes=100000000"], []),
        (None, [], []),
    ],
)
def test_clients_get_half_of_the_memory_limit(
    limit: object, flags: list[str], expected: list[str]
) -> None:
    values = {"resources": {"limits": {"memory": limit}}, "extraArgs": flags}
    members = named(render(values))["StatefulSet", "kvstore"]
    variables = members["spec"]["template"]["spec"]["containers"][0]["env"]
    name = "KVSTORE_MAX_CLIENT_MEMORY_BYTES"
    assert [each["value"] for each in variables if each["name"] == name] == expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, "1h"),
        ({"backup": {"existingClaim": "b"}}, "2h0m0s"),
        ({"backup": {"destination": "s3://b", "interval": "24h"}}, "48h0m0s"),
        ({"backup": {"existingClaim": "b", "interval": "1.5h10m"}}, "3h20m0s"),
        ({"backup": {"existingClaim": "b", "interval": "5m"}}, "1h0m0s"),
        ({"extraArgs": ["--backup-destination=/b", "--backup-interval=3h"]}, "6h0m0s"),
        ({"backup": {"existingClaim": "b"}, "compactionRetention": "1h"}, "1h"),
        ({"backup": {"existingClaim": "b"}, "compactionRetention": 0}, "0"),
    ],
)
def test_the_default_history_covers_two_backups(values: dict[str, Any], expected: str) -> None:
    members = named(render(values))["StatefulSet", "kvstore"]
    assert flag_values(members, "auto-compaction-retention") == [expected]


def test_apis_without_tls_stay_available_with_required_certificates() -> None:
    values = {**EVERYTHING, "consul": {"enabled": True}}
    members = named(render(values))["StatefulSet", "kvstore"]
    assert flag_values(members, "allow-plaintext") == ["listen-consul,listen-dns"]


@pytest.mark.parametrize(
    "values", [{}, {**EVERYTHING, "consul": {"enabled": True}, "backup": {}, "restore": {}}]
)
def test_the_server_accepts_the_wildcard_listeners(values: dict[str, Any]) -> None:
    """The members in other tests listen on loopback, which needs no protection."""
    resources = named(render(values))
    (container,) = resources["StatefulSet", "kvstore"]["spec"]["template"]["spec"]["containers"]
    flags = [each.replace("$(POD)", PODS[0]) for each in container["args"][1:]]
    variables = resources["ConfigMap", "kvstore-cluster"]["data"] | {"KVSTORE_ROOT_PASSWORD": "pw"}
    node = build_config(read_settings(flags, variables)).member
    assert node.peer_policy == PeerPolicy(verifies_peers=True)


def test_dns_has_no_user_by_default() -> None:
    members = named(render({"dns": {"enabled": True}}))["StatefulSet", "kvstore"]
    assert flag_values(members, "listen-dns") and not flag_values(members, "dns-user")


def test_alert_rules_are_the_shipped_ones() -> None:
    monitoring = {"alertRules": True, "podMonitor": True, "labels": {"release": "p"}}
    kinds = {each["kind"]: each for each in render({"monitoring": monitoring})}
    shipped = yaml.safe_load((ROOT / "deploy/monitoring/alerts.yml").read_text())
    assert kinds["PrometheusRule"]["spec"] == shipped
    for kind in ("PrometheusRule", "PodMonitor"):
        assert kinds[kind]["metadata"]["labels"]["release"] == "p"


def test_every_pod_is_admitted_at_the_restricted_level(port: int, tmp_path: Path) -> None:
    release = Release(port, "everything", tmp_path)
    release.apply(EVERYTHING)
    members = release.get("statefulsets", "kvstore", "apps")
    assert members["spec"]["replicas"] == 0
    member = members["spec"]["template"]["spec"]
    assert "--backup-retain-count=0" in member["containers"][0]["args"]
    member["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})
    agent = release.get("deployments", "kvstore-agent", "apps")["spec"]["template"]["spec"]
    job = release.get("jobs", "kvstore-restore-2", "batch")["spec"]["template"]["spec"]
    path = "/api/v1/namespaces/everything/pods?dryRun=All"
    jobs = [each for each in render({**EVERYTHING, "restore": {}}) if each["kind"] == "Job"]
    assert len(jobs) == 4
    for spec in (member, agent, job, *(each["spec"]["template"]["spec"] for each in jobs)):
        status, body = release.api.request("POST", path, {"metadata": {"name": "p"}, "spec": spec})
        assert status == 201, body
    root = {"metadata": {"name": "p"}, "spec": {**job, "securityContext": {}}}
    assert release.api.request("POST", path, root)[0] == 403


@pytest.mark.parametrize("tool", ["helm", "argo"])
def test_unsafe_restores_and_scaling_are_rejected(port: int, tmp_path: Path, tool: str) -> None:
    release = Release(port, f"unsafe-{tool}", tmp_path)

    def rejection(values: dict[str, Any]) -> str:
        return release.apply(values, fails=True) if tool == "helm" else release.sync(values)

    values = {"backup": {"existingClaim": "backups"}}
    restore = {**values, "restore": {"from": "latest"}}
    deploy(release, tool, restore)
    for number in range(3):
        job = f"kvstore-restore-{number}"
        assert f"{job} has not succeeded" in rejection(values)
        release.mark_succeeded(job)
    deploy(release, tool, values)

    assert "cannot restore while 3 members exist" in rejection(restore)
    assert "cannot change replicas from 3 to 1" in rejection({"replicas": 1, "confirmMembers": 1})
    assert release.get("statefulsets", "kvstore", "apps")["spec"]["replicas"] == 3


def test_a_rolling_update_cannot_switch_to_an_untrusted_peer_ca(port: int, tmp_path: Path) -> None:
    release = Release(port, "authority", tmp_path)
    release.apply({})
    old, new = release.secret("kvstore-peer-tls"), release.secret("kvstore-client-tls")
    release.create_secret("untrusted", new)
    for name in ("untrusted", "missing"):
        values = {"tls": {"peer": {"secretName": name}}}
        assert "cannot switch the peer Secret" in release.apply(values, fails=True)
    bundle = old["ca.crt"] + new["ca.crt"]
    release.create_secret("both", {**new, "ca.crt": new["ca.crt"] + old["ca.crt"]})
    values = {"tls": {"peer": {"secretName": "both"}}}
    assert "cannot switch the peer Secret" in release.apply(values, fails=True)
    path = "/api/v1/namespaces/authority/secrets/kvstore-peer-tls"
    secret = release.get("secrets", "kvstore-peer-tls") | {"stringData": {"ca.crt": bundle}}
    assert release.api.request("PUT", path, secret)[0] == 200
    release.apply(values)


class Members(ExitStack):
    """Stands in for the StatefulSet controller."""

    def __init__(self, release: Release) -> None:
        super().__init__()
        self._release = release
        self.processes: dict[str, Any] = {}
        self.login: tuple[str, ...] | None = None
        """The flags with the credentials. The default is root's generated password."""

    def start(self, *pods: str, ready: bool = True) -> None:
        workload = self._release.get("statefulsets", "kvstore", "apps")
        for pod in pods:
            self.processes[pod] = self.enter_context(self._release.run(workload, pod))
        (container,) = workload["spec"]["template"]["spec"]["containers"]
        for pod in pods if ready else ():
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                self.wait_for(pod, container[probe]["httpGet"]["path"])

    def wait_for(self, pod: str, path: str) -> None:
        def passes() -> bool:
            assert self.processes[pod].poll() is None, self.log(pod)
            return self._release.responds(pod, path)

        until(passes, f"{pod} passes {path}", timeout_s=90)

    def lose_volume(self, pod: str) -> None:
        self.processes[pod].kill()
        self.processes[pod].wait()
        shutil.rmtree(self._release.directory / f"data-{pod}")

    def log(self, pod: str) -> str:
        return (self._release.directory / f"{pod}.log").read_text()

    def cli(self, *arguments: str, pod: str = "kvstore-0") -> str:
        endpoint = f"--endpoints=https://localhost:{self._release.ports[pod, 2379]}"
        authority = f"--cacert={self._release.directory}/kvstore-0-client-tls/ca.crt"
        login = self.login
        if login is None:
            login = (f"--user=root:{self._release.secret(PASSWORDS)['password']}",)
        return kvstore(endpoint, authority, "--command-timeout=30s", *login, *arguments)

    def apply_with_hook(self, values: dict[str, Any], *pods: str) -> None:
        """Applies the values, starts the pods, and runs the Job for which Helm waits."""
        self._release.apply(values, during_auth=lambda: self.start(*pods))

    def reconfigure(self, *arguments: str) -> None:
        """Retries, because members must have been connected for five seconds."""

        def accepted() -> bool:
            try:
                self.cli("member", *arguments)
            except AssertionError as error:
                if not any(each in str(error) for each in ("unhealthy cluster", "in sync")):
                    raise
                return False
            return True

        until(accepted, f"member {arguments[0]} succeeds", timeout_s=60)

    def revision(self) -> int:
        return int(json.loads(self.cli("get", "k", "-w", "json"))["header"]["revision"])

    def member_id(self, pod: str) -> str:
        members = json.loads(self.cli("member", "list", "-w", "json"))["members"]
        return next(f"{int(each['ID']):x}" for each in members if each.get("name") == pod)


def test_replacing_and_scaling_members(port: int, tmp_path: Path) -> None:
    release = Release(port, "scaling", tmp_path)
    release.apply({})
    peer, client = release.secret("kvstore-peer-tls"), release.secret("kvstore-client-tls")
    assert peer["ca.crt"] != client["ca.crt"]
    template = release.get("statefulsets", "kvstore", "apps")["spec"]["template"]
    larger = {"replicas": 4, "confirmMembers": 4}
    assert "before the cluster has formed" in release.apply(larger, fails=True)
    with Members(release) as members:
        members.start(*PODS)
        members.cli("put", "k", "v")
        release.report_ready()

        old_id = members.member_id("kvstore-1")
        members.lose_volume("kvstore-1")
        members.start("kvstore-1", ready=False)
        assert members.processes["kvstore-1"].wait(90) != 0
        assert f"member replace {old_id}" in members.log("kvstore-1")
        members.reconfigure("replace", old_id)
        members.start("kvstore-1")
        assert members.cli("get", "k", pod="kvstore-1") == "k\nv\n"

        for values in ({"replicas": 4}, {"replicas": 1, "confirmMembers": 1}):
            assert "cannot change replicas from 3" in release.apply(values, fails=True)
        url = release.peer_url("kvstore-3")
        members.reconfigure("add", "kvstore-3", f"--peer-urls={url}", "--learner")
        release.apply(larger)
        members.start("kvstore-3", ready=False)
        members.wait_for("kvstore-3", "/readyz?exclude=non_learner")
        members.reconfigure("promote", members.member_id("kvstore-3"))
        assert members.cli("get", "k", pod="kvstore-3") == "k\nv\n"

        members.reconfigure("remove", members.member_id("kvstore-3"))
        release.apply({"confirmMembers": 3})
        members.cli("put", "k", "w")
    # No upgrade restarted a member or replaced a certificate.
    assert release.get("statefulsets", "kvstore", "apps")["spec"]["template"] == template
    assert release.secret("kvstore-peer-tls") == peer


# ---- what depends on the state of the cluster ---------------------------------------------------

GIB = 1024**3
SECRETS = ("kvstore-peer-tls", "kvstore-client-tls")


def deploy(release: Release, tool: str, values: dict[str, Any], chart: Path = CHART) -> None:
    if tool == "helm":
        release.apply(values, chart=chart)
    else:
        assert release.sync(values, chart=chart, waits=tool == "argo") == ""


def member_variables(release: Release) -> dict[str, str]:
    return release.variables(release.get("statefulsets", "kvstore", "apps"), "kvstore-0")


def quota_bytes(release: Release) -> int:
    return int(member_variables(release)["KVSTORE_QUOTA_BACKEND_BYTES"])


def enables_authentication(release: Release) -> bool:
    return bool(member_variables(release).get("KVSTORE_ROOT_PASSWORD_FILE"))


def create_claim(release: Release) -> None:
    """Stands in for the StatefulSet controller."""
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}}
    labels = {"app.kubernetes.io/component": "member"}
    claim = {"metadata": {"name": "data-kvstore-1", "labels": labels}, "spec": spec}
    release.api.create(release.path("persistentvolumeclaims"), claim)


def test_rendering_is_repeatable_and_contains_no_secret() -> None:
    resources = render({})
    assert render({}) == resources
    assert "Secret" not in {each["kind"] for each in resources}


@pytest.mark.parametrize("tool", ["helm", "argo", "kubectl"])
def test_a_new_release_keeps_its_state(port: int, tmp_path: Path, tool: str) -> None:
    release = Release(port, f"new-{tool}", tmp_path)
    values = {"persistence": {"size": "5Gi"}}  # too small for the quota of an existing release
    deploy(release, tool, values)
    create_claim(release)
    secrets = [release.secret(each) for each in SECRETS]
    for each in secrets:
        certificate = x509.load_pem_x509_certificate(each["tls.crt"].encode())
        assert (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days >= 3649
    assert quota_bytes(release) == GIB
    passwords = release.secret(PASSWORDS)
    assert len(passwords["password"]) >= 32 and enables_authentication(release)
    release.report_ready()

    deploy(release, tool, values | {"image": {"repository": "kvstore", "tag": "next"}})
    assert [release.secret(each) for each in SECRETS] == secrets
    assert release.secret(PASSWORDS) == passwords
    assert quota_bytes(release) == GIB
    assert member_variables(release)["KVSTORE_INITIAL_CLUSTER_STATE"] == "existing"
    roles = {each["metadata"]["name"] for each in release.get("roles", "", RBAC)["items"]}
    assert "kvstore-prep" not in roles


@pytest.mark.parametrize("tool", ["helm", "reuse-values", "argo", "kubectl"])
def test_upgrading_from_1_1(port: int, tmp_path: Path, tool: str) -> None:
    release = Release(port, f"old-{tool}", tmp_path)
    values = {"backup": {"existingClaim": "b"}}
    deploy(
        release, tool.replace("reuse-values", "helm"), values, chart_at(PREVIOUS_RELEASE, tmp_path)
    )
    create_claim(release)
    secrets = [release.secret(each) for each in SECRETS]
    time.sleep(1)  # Creation times have a resolution of one second.
    for _ in range(2):
        if tool == "reuse-values":
            release.apply({}, "--reuse-values")
        else:
            deploy(release, tool, values)
        assert [release.secret(each) for each in SECRETS] == secrets
        assert quota_bytes(release) == 2 * GIB
        assert not enables_authentication(release)
        members = release.get("statefulsets", "kvstore", "apps")
        assert flag_values(members, "auto-compaction-quota-percent") == []
        # --reuse-values passes the earlier chart's defaults as if the user had set them.
        retention = "1h" if tool == "reuse-values" else "2h0m0s"
        assert flag_values(members, "auto-compaction-retention") == [retention]
    annotations = release.get("secrets", SECRETS[0])["metadata"]["annotations"]
    assert "Prune=false" in annotations["argocd.argoproj.io/sync-options"]
    release.report_ready()
    assert member_variables(release)["KVSTORE_INITIAL_CLUSTER_STATE"] == "existing"


def test_existing_volumes_keep_their_authentication_setting(port: int, tmp_path: Path) -> None:
    release = Release(port, "volumes", tmp_path)
    release.apply({"auth": {"enabled": False}})
    create_claim(release)
    release.uninstall()
    release.apply({})
    assert not enables_authentication(release)
    with Members(release) as members:
        members.apply_with_hook({"auth": {"enabled": True}}, *PODS[:2])
        assert "Status: true" in members.cli("auth", "status")
    passwords = release.secret(PASSWORDS)
    release.apply({})
    assert release.secret(PASSWORDS) == passwords and enables_authentication(release)


def test_a_release_is_new_until_its_hook_has_run(port: int, tmp_path: Path) -> None:
    release = Release(port, "corrected", tmp_path)
    release.apply_without_hooks({"image": {"repository": "mistyped"}})
    create_claim(release)
    deploy(release, "kubectl", {})
    assert enables_authentication(release)


def test_the_quota_fits_new_volumes_and_never_shrinks_for_data(port: int, tmp_path: Path) -> None:
    release = Release(port, "quota", tmp_path)

    def install(size: str, **values: Any) -> int:
        release.apply({"persistence": {"size": size}, **values})
        quota = quota_bytes(release)
        release.uninstall()
        return quota

    assert install("1Ti") == install("10Gi") == install("9Gi") == 2 * GIB
    restore = {"backup": {"existingClaim": "b"}, "restore": {"from": "latest"}}
    assert install("5Gi", **restore) == 2 * GIB
    for each in release.get("persistentvolumeclaims", "")["items"]:
        path = release.path("persistentvolumeclaims", each["metadata"]["name"])
        release.api.request("PATCH", path, {"metadata": {"finalizers": None}})
        release.api.request("DELETE", path)
    assert install("512Mi") == GIB // 32
    assert required_disk_bytes(install("4.5G")) == 4_500_000_000
    create_claim(release)
    assert install("5Gi") == install("4Gi") == GIB

    release.apply({"extraArgs": ["--quota-backend-bytes=4294967296"]})
    assert "KVSTORE_QUOTA_BACKEND_BYTES" not in member_variables(release)


def test_members_bootstrap_only_once(port: int, tmp_path: Path) -> None:
    release = Release(port, "once", tmp_path)
    release.apply({"image": {"repository": "mistyped"}})
    release.apply({})
    with release.run(release.bootstrap_job(), "init") as job, Members(release) as members:
        until(lambda: "waiting" in members.log("init"), "the Job has started", timeout_s=90)
        members.start("kvstore-0", "kvstore-1")
        members.cli("put", "k", "v")
        assert "KVSTORE_INITIAL_CLUSTER_STATE" not in member_variables(release)
        release.set_status("statefulsets", "kvstore", "apps", replicas=3, readyReplicas=2)
        assert job.wait(90) == 0, members.log("init")

        members.start("kvstore-2")
        assert members.cli("get", "k", pod="kvstore-2") == "k\nv\n"

        members.processes["kvstore-2"].kill()
        for pod in PODS[:2]:
            members.lose_volume(pod)
        members.start(*PODS[:2], ready=False)
        for pod in PODS[:2]:
            process = members.processes[pod]
            until(
                lambda pod=pod, process=process: (
                    process.poll() is not None or release.responds(pod, "/readyz")
                ),
                f"{pod} exits or becomes ready",
                timeout_s=180,
            )
            assert process.poll(), f"{pod} has bootstrapped an empty cluster"

    release.uninstall()
    release.apply({})
    assert "KVSTORE_INITIAL_CLUSTER_STATE" not in member_variables(release)


def set_ready(release: Release, states: str) -> None:
    """Creates one pod per character: `+` is ready, `-` is not, and a space does not exist."""
    spec = release.get("statefulsets", "kvstore", "apps")["spec"]["template"]["spec"]
    spec["volumes"].append({"name": "data", "emptyDir": {}})
    for number, state in enumerate(states):
        pod = f"kvstore-{number}"
        if state == " ":
            release.api.request("DELETE", release.path("pods", pod))
            continue
        release.api.create(release.path("pods"), {"metadata": {"name": pod}, "spec": spec})
        release.set_status("pods", pod, conditions=[{"type": "Ready", "status": str(state == "+")}])


@pytest.mark.parametrize(
    ("allowed", "rejected"),
    [
        (["+", "-"], []),
        (["+++", "++-", "++ ", "---"], ["-++", "+-+", " ++"]),
        (["-++++", "-+++-"], ["--+++", "+- ++"]),
    ],
    ids=["one", "three", "five"],
)
def test_an_upgrade_does_not_interrupt_the_quorum(
    port: int, tmp_path: Path, allowed: list[str], rejected: list[str]
) -> None:
    replicas = len(allowed[0])
    release = Release(port, f"quorum-{replicas}", tmp_path)
    assert release.sync({"replicas": replicas}) == ""
    for number, states in enumerate(allowed + rejected):
        set_ready(release, states)
        failure = release.sync({"replicas": replicas, "podLabels": {"change": str(number)}})
        assert "would interrupt the quorum" in failure if states in rejected else not failure, (
            states
        )


def test_upgrading_while_a_member_is_down(port: int, tmp_path: Path) -> None:
    release = Release(port, "down", tmp_path)
    release.apply({})
    members = release.get("statefulsets", "kvstore", "apps")["spec"]
    set_ready(release, "-++")
    repair = {"resources": {"limits": {"memory": "4Gi"}}}
    assert "not ready: kvstore-0" in release.apply(repair, fails=True)
    release.apply({"service": {"labels": {"replaces": "no-pod"}}})
    assert release.get("statefulsets", "kvstore", "apps")["spec"] == members
    release.apply({**repair, "allowQuorumLoss": True})
    assert release.get("statefulsets", "kvstore", "apps")["spec"] != members


# ---- features -----------------------------------------------------------------------------------


def test_every_api_and_operation_with_authentication(port: int, tmp_path: Path) -> None:
    release = Release(port, "secured", tmp_path)
    password = 'two words: "$(POD)"'
    release.create_secret("root", {"password": f"\ufeff{password}\r\n"})
    values = {
        "replicas": 1,
        "auth": {"enabled": True, "rootPasswordSecret": "root"},
        "backup": {"existingClaim": "backups", "interval": "2s"},
        "consul": {"enabled": True, "tls": True},
        **{api: {"enabled": True} for api in ("dns", "eureka", "zookeeper")},
        "extraArgs": ["--dns-user=dns"],
    }

    def target(api: str, protocol: str = "TCP") -> int:
        """Stands in for kube-proxy."""
        pod = release.get("statefulsets", "kvstore", "apps")["spec"]["template"]["spec"]
        numbers = {
            each["name"]: each["containerPort"]
            for each in pod["containers"][0]["ports"]
            if each["protocol"] == protocol
        }
        (name_or_number,) = (
            each["targetPort"]
            for each in release.get("services", f"kvstore-{api}")["spec"]["ports"]
            if each["protocol"] == protocol
        )
        return release.ports["kvstore-0", numbers.get(name_or_number, name_or_number)]

    with Members(release) as members:
        members.apply_with_hook(values, "kvstore-0")
        members.login = ()
        with pytest.raises(AssertionError, match="user name is empty"):
            members.cli("get", "k")
        members.login = (f"--user=root:{password}",)
        members.cli("service", "register", "web", "--address=10.1.2.3", "--port=80")
        for path in ("/livez", "/readyz", "/metrics"):
            members.wait_for("kvstore-0", path)

        query = dns.message.make_query("web.service.consul", "A")
        assert "REFUSED" in str(dns.query.udp(query, "127.0.0.1", 30, target("dns", "UDP")))
        members.cli("role", "add", "dns")
        members.cli("role", "grant-permission", "dns", "read", "/kvstore/services/", "--prefix")
        members.cli("user", "add", "dns", "--no-password")
        members.cli("user", "grant-role", "dns", "dns")
        for send, protocol in ((dns.query.udp, "UDP"), (dns.query.tcp, "TCP")):
            assert "10.1.2.3" in str(send(query, "127.0.0.1", 30, target("dns", protocol)))
        context = ssl.create_default_context(cadata=release.secret("kvstore-client-tls")["ca.crt"])
        with (
            socket.create_connection(("127.0.0.1", target("consul")), 30) as raw,
            context.wrap_socket(raw, server_hostname="kvstore-consul.secured.svc") as consul,
        ):
            consul.sendall(b"GET /v1/kv/k HTTP/1.0\r\n\r\n")
            assert b" 403 " in consul.recv(100)
        for api, request, response in (
            ("eureka", b"GET /eureka/apps HTTP/1.0\r\n\r\n", b" 401 "),
            ("zookeeper", b"ruok", b"imok"),
        ):
            with socket.create_connection(("127.0.0.1", target(api)), 30) as connection:
                connection.sendall(request)
                assert response in connection.recv(100)

        before = set((tmp_path / "backups").glob("*.json"))
        until(lambda: set((tmp_path / "backups").glob("*.json")) - before, "a backup", 90)
        url = release.peer_url("kvstore-1")
        members.reconfigure("add", "kvstore-1", f"--peer-urls={url}", "--learner")
        larger = {**values, "replicas": 2, "confirmMembers": 2, "initialClusterState": "existing"}
        members.apply_with_hook(larger)
        members.start("kvstore-1", ready=False)
        members.wait_for("kvstore-1", "/readyz?exclude=non_learner")
        members.reconfigure("promote", members.member_id("kvstore-1"))
        assert "10.1.2.3" in members.cli("service", "get", "web", pod="kvstore-1")

        path = "/api/v1/namespaces/secured/secrets/root"
        assert release.api.request("PATCH", path, {"stringData": {"password": "new"}})[0] == 200
        with pytest.raises(AssertionError, match="enabled with another password"):
            members.apply_with_hook(larger)
        members.cli("auth", "disable")
        members.apply_with_hook(larger)
        members.login = ("--user=root:new",)
        assert "Status: true" in members.cli("auth", "status")


def test_enabling_authentication_with_client_certificates(port: int, tmp_path: Path) -> None:
    release = Release(port, "certificates", tmp_path)
    authority = CertificateAuthority(tmp_path / "ca")
    for name in ("server", "job"):
        issued = authority.issue(name, ("localhost", "kvstore.certificates.svc"))
        files = {"ca.crt": authority.file, "tls.crt": issued.cert, "tls.key": issued.key}
        release.create_secret(name, {key: path.read_text() for key, path in files.items()})
    release.create_secret("root", {"password": "pw"})
    values = {
        "replicas": 1,
        "tls": {"client": {"secretName": "server", "requireCertificates": True}},
        "auth": {"enabled": True, "rootPasswordSecret": "root", "certificateSecret": "job"},
        **{api: {"enabled": True} for api in ("dns", "consul")},
        "extraArgs": ["--dns-user=dns"],
    }
    with Members(release) as members:
        members.apply_with_hook(values, "kvstore-0")
        with socket.create_connection(
            ("127.0.0.1", release.ports["kvstore-0", 8500]), 30
        ) as consul:
            consul.sendall(b"GET /v1/kv/k HTTP/1.0\r\n\r\n")
            assert b" 403 " in consul.recv(100)
        members.apply_with_hook(values)
        members.login = (f"--cert={issued.cert}", f"--key={issued.key}")
        with pytest.raises(AssertionError, match="permission denied"):
            members.cli("put", "k", "v")
        members.cli("--user=root:pw", "put", "k", "v")


@pytest.mark.parametrize("storage", ["s3", "claim", "source"])
def test_restoring_after_losing_every_volume(port: int, tmp_path: Path, storage: str) -> None:
    release = Release(port, storage, tmp_path)
    release.create_secret("key", {"key": base64.b64encode(os.urandom(32)).decode()})
    backup: dict[str, Any] = {"interval": "2s", "retainCount": 1000, "encryptionSecret": "key"}
    with ExitStack() as stack:
        if storage == "s3":
            server = stack.enter_context(s3_server(tmp_path / "s3", "rclone"))
            release.create_secret("aws", AWS_ENVIRONMENT)
            backup["destination"] = f"s3://{server.bucket}/production"
            backup["s3"] = {"endpoint": server.endpoint, "credentialsSecret": "aws"}
            directory = tmp_path / "s3" / "data" / server.bucket / "production"
        else:
            backup["existingClaim"] = "backups"
            directory = tmp_path / "backups"

        def backups() -> list[str]:
            return sorted(path.name for path in directory.glob("*.enc"))

        release.apply({"backup": backup})
        authority = release.secret("kvstore-client-tls")["ca.crt"]
        with Members(release) as members:
            members.start(*PODS)
            members.cli("put", "k", "v")
            revision = members.revision()
            before = len(backups())
            until(lambda: len(backups()) >= before + 3, "later backups exist", timeout_s=90)
            for pod in PODS:
                members.lose_volume(pod)

        source = "latest" if storage == "s3" else backups()[-2]
        settings: dict[str, Any] = {"from": source, "continueHistory": storage == "claim"}
        if storage == "source":
            settings["source"] = {"existingClaim": "backups", "encryptionSecret": "key"}
            backup = {"existingClaim": "rehearsal", "interval": "2s"}
        restore = {"backup": backup, "restore": settings}
        stored = backups()
        release.uninstall()
        release.apply(restore)
        for number, pod in enumerate(PODS):
            with release.run(release.get("jobs", f"kvstore-restore-{number}", "batch"), pod) as job:
                assert job.wait(90) == 0, members.log(pod)
            release.mark_succeeded(f"kvstore-restore-{number}")
        release.apply({"backup": backup})
        assert release.secret("kvstore-client-tls")["ca.crt"] == authority
        with Members(release) as members:
            members.start(*PODS)
            for pod in PODS:
                release.get("persistentvolumeclaims", f"data-{pod}")
                assert members.cli("get", "k", pod=pod) == "k\nv\n"
            assert members.cli("get", "k", f"--rev={revision}") == "k\nv\n"
            assert (members.revision() > revision + 10**9) != settings["continueHistory"]
            if storage == "source":
                until(lambda: any((tmp_path / "rehearsal").glob("*.json")), "a new backup", 90)
                assert backups() == stored


def test_the_agent_publishes_with_the_permissions_of_the_chart(port: int, tmp_path: Path) -> None:
    release = Release(port, "kvstore", tmp_path)
    config = write_kubeconfig(tmp_path / "agent", f"https://127.0.0.1:{port}", "agent")
    endpoint = f"https://localhost:{release.ports['kvstore-0', 2379]}"
    flags = [f"--kubeconfig={config}", f"--endpoints={endpoint}"]
    agent = {"enabled": True, "register": ["*"], "publish": ["default"], "extraArgs": flags}
    release.apply({"replicas": 1, "agent": agent})
    with Members(release) as members:
        members.start("kvstore-0")
        members.cli("service", "register", "orders", "--address=10.1.2.3", "--port=80")
        deployment = release.get("deployments", "kvstore-agent", "apps")
        pod = deployment["spec"]["template"]["spec"]
        first = {"spec": {"template": {"spec": {**pod, "containers": pod["initContainers"]}}}}
        for _ in range(2):
            with release.run(first, "add-user") as process:
                assert process.wait(90) == 0, members.log("add-user")
        ports = [{"name": "http", "port": 80}]
        release.api.create(
            release.path("services"), {"metadata": {"name": "web"}, "spec": {"ports": ports}}
        )
        endpoints = {
            "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.4.5.6"]}],
            "ports": ports,
        }
        release.api.create(release.path("endpointslices", "", "discovery.k8s.io"), endpoints)
        with release.run(deployment, "agent"):
            prefix = "/kvstore/services/kvstore/web/"
            until(lambda: "10.4.5.6" in members.cli("get", "--prefix", prefix), "an import", 60)
            path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
            api = Api(port)
            until(lambda: "10.1.2.3" in str(api.request("GET", path)), "it is published", 60)
