"""Compares the CPU time and memory of kvstore and etcd as the storage of a Kubernetes API server.

    python -m benchmarks.kubernetes   # about six minutes on two cores
    KVSTORE_BUILD=compiled python -m benchmarks.kubernetes --pods 300

Needs kube-apiserver and kube-controller-manager. benchmarks/README.md describes the
method.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from benchmarks.sides import Kind, Side, StoreError, kinds, memory_mb
from tests.support import builds
from tests.support.kubernetes.real import Api, api_server, write_kubeconfig
from tests.support.third_party import started

_DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
_PODS = "/api/v1/namespaces/default/pods"
_CONTROLLERS = "deployment,replicaset,garbagecollector,namespace"
_PROGRAMS = ("kube-apiserver", "kube-controller-manager")
_STALL_S = 120.0
_WRITES_TOLERANCE = 0.15
"""Controllers batch their status updates, so the number of writes varies between runs."""
_READY = {
    "status": {
        "phase": "Running",
        "conditions": [
            {"type": kind, "status": "True"}
            for kind in ("PodScheduled", "Initialized", "ContainersReady", "Ready")
        ],
    }
}


class Usage(NamedTuple):
    """What one store used, from the creation of the Deployment to the end of its rollout."""

    seconds: float
    writes: int
    cpu_s: float
    """The total of all members."""
    resident_mb: float
    anonymous_mb: float
    """Like `resident_mb`, the mean of the members at the end."""


def _container(name: str, version: int) -> dict[str, Any]:
    probe = {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 5}
    return {
        "name": name,
        "image": f"registry.example/shop/{name}:1.{version}.0",
        "args": ["--config=/etc/shop/config.yaml", "--log-format=json"],
        "env": [{"name": f"SHOP_OPTION_{n}", "value": f"{name}-value-{n}"} for n in range(6)],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "1Gi"}},
        "readinessProbe": probe,
        "livenessProbe": probe,
        "volumeMounts": [{"name": "config", "mountPath": "/etc/shop"}],
    }


def _template(version: int) -> dict[str, Any]:
    """Returns a pod template with a sidecar. Each pod takes about 4 KB in the store."""
    return {
        "metadata": {"labels": {"app": "shop", "version": f"v{version}"}},
        "spec": {
            "containers": [_container("web", version), _container("proxy", version)],
            "volumes": [{"name": "config", "configMap": {"name": "shop"}}],
        },
    }


def _call(api: Api, method: str, path: str, body: Any = None) -> Any:
    status, result = api.request(method, path, body)
    if status >= 300:
        raise StoreError(f"{method} {path} returned {status}: {result}")
    return result


def _roll_out(api: Api, pods: int, generation: int) -> None:
    """Marks new pods as ready, as kubelets would, until the Deployment's rollout is complete."""
    # Resource version 0 selects the API server's cache, so polling does not add load to the store.
    pending = f"{_PODS}?fieldSelector=status.phase%3DPending&resourceVersion=0"
    desired = dict.fromkeys(("replicas", "updatedReplicas", "readyReplicas"), pods)
    desired["observedGeneration"] = generation
    marked: set[str] = set()
    deadline = time.monotonic() + _STALL_S
    while time.monotonic() < deadline:
        names = {pod["metadata"]["name"] for pod in _call(api, "GET", pending)["items"]} - marked
        for name in sorted(names):
            _call(api, "PATCH", f"{_PODS}/{name}/status", _READY)
            deadline = time.monotonic() + _STALL_S
        marked |= names
        if not names:
            status = _call(api, "GET", f"{_DEPLOYMENTS}/shop?resourceVersion=0")["status"]
            if desired.items() <= status.items():
                return
            time.sleep(0.2)
    raise StoreError(f"the rollout made no progress for {_STALL_S:.0f} s")


@contextmanager
def _control_plane(side: Side, directory: Path, options: argparse.Namespace) -> Iterator[Api]:
    flags = {"etcd-compaction-interval": f"{options.compaction_interval}s"}
    with api_server(side.cluster.endpoints.split(","), directory, flags) as port:
        config = write_kubeconfig(directory / "admin", f"https://127.0.0.1:{port}", "secret")
        command = ["kube-controller-manager", f"--kubeconfig={config}", "--secure-port=0"]
        command += [f"--controllers={_CONTROLLERS}", "--leader-elect=false"]
        command += [f"--kube-api-qps={options.qps}", f"--kube-api-burst={options.qps}"]
        with started(command, directory / "controller-manager.log"):
            yield Api(port)


def _cpu_s(side: Side) -> float:
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2] for pid in side.pids())
    ticks = sum(int(field) for stat in stats for field in stat.split()[11:13])
    return ticks / os.sysconf("SC_CLK_TCK")


def _measure(kind: Kind, options: argparse.Namespace) -> Usage:
    """Creates a Deployment and rolls it once, on a new cluster of `kind`."""
    spec = {"replicas": options.pods, "selector": {"matchLabels": {"app": "shop"}}}
    deployment = {"metadata": {"name": "shop"}, "spec": {**spec, "template": _template(1)}}
    with (
        tempfile.TemporaryDirectory() as directory,
        Side.running(kind, Path(directory), 3) as side,
        side.active(),
        _control_plane(side, Path(directory), options) as api,
    ):
        began, revision, cpu_s = time.monotonic(), side.revision(), _cpu_s(side)
        api.create(_DEPLOYMENTS, deployment)
        _roll_out(api, options.pods, generation=1)
        _call(api, "PATCH", f"{_DEPLOYMENTS}/shop", {"spec": {"template": _template(2)}})
        _roll_out(api, options.pods, generation=2)
        memory = [memory_mb(server) for server in side.cluster.servers]
        side.disconnect()  # The server may have closed the idle connection.
        return Usage(
            time.monotonic() - began,
            side.revision() - revision,
            _cpu_s(side) - cpu_s,
            mean(each["resident"] for each in memory),
            mean(each["anonymous"] for each in memory),
        )


def _rows(ours: Usage, theirs: Usage) -> Iterator[str]:
    yield "| | kvstore | etcd | Ratio |\n|---|--:|--:|--:|"
    for title, a, b, digits in (
        ("Duration, s", ours.seconds, theirs.seconds, 0),
        ("Writes", ours.writes, theirs.writes, 0),
        ("CPU time of all members, s", ours.cpu_s, theirs.cpu_s, 1),
        ("CPU time per write, ms", *(1e3 * u.cpu_s / u.writes for u in (ours, theirs)), 2),
        ("Resident memory per member, MiB", ours.resident_mb, theirs.resident_mb, 0),
        ("Anonymous memory per member, MiB", ours.anonymous_mb, theirs.anonymous_mb, 0),
    ):
        yield f"| {title} | {a:,.{digits}f} | {b:,.{digits}f} | {a / b:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--pods", type=int, default=3_000, help="replicas of the Deployment (%(default)s)")
    add("--qps", type=int, default=200, help="request rate of each controller (%(default)s)")
    add("--compaction-interval", type=int, default=15, help="in seconds (%(default)s)")
    options = parser.parse_args()
    if min(options.pods, options.qps, options.compaction_interval) <= 0:
        parser.error("--pods, --qps and --compaction-interval must be positive")
    if missing := [name for name in _PROGRAMS if not shutil.which(name)]:
        parser.error(f"{' and '.join(missing)} not found; add Kubernetes' server binaries to PATH")
    try:
        builds.choose(builds.chosen())
        compared = kinds()
    except (ValueError, StoreError) as error:
        parser.error(str(error))
    print(f"kvstore ({builds.chosen()}) and {compared[1].version()}; {options.pods:,} pods\n")
    try:
        ours, theirs = (_measure(kind, options) for kind in compared)
    except StoreError as error:
        sys.exit(f"invalid run: {error}")
    print("\n".join(_rows(ours, theirs)))
    if abs(ours.writes / theirs.writes - 1) > _WRITES_TOLERANCE:
        sys.exit(f"invalid run: the numbers of writes differ by more than {_WRITES_TOLERANCE:.0%}")


if __name__ == "__main__":
    main()
