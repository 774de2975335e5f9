"""Runs Helm against an API server without nodes, and runs the resulting pods as local processes."""

from __future__ import annotations

import base64
import json
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import yaml

from tests.support.builds import ROOT, environment
from tests.support.kubernetes.real import Api, write_kubeconfig
from tests.support.ports import free_ports
from tests.support.tools import require

__all__ = ("CHART", "Release", "helm", "render")

CHART = ROOT / "deploy" / "helm" / "kvstore"
_PORTS = (2379, 2380, 2381, 8600, 8500, 8761, 2181)


def helm(*arguments: str, values: dict[str, Any], fails: bool = False) -> str:
    """Returns standard output, or standard error if the command is expected to fail."""
    done = subprocess.run(
        [require("helm"), *arguments, "--values=-"],
        input=json.dumps({"image": {"repository": "kvstore"}, **values}),
        capture_output=True,
        text=True,
    )
    assert bool(done.returncode) == fails, done.stderr or done.stdout
    assert "would violate" not in done.stderr
    return done.stderr if fails else done.stdout


def render(values: dict[str, Any], *flags: str) -> list[Any]:
    text = helm("template", "kvstore", str(CHART), *flags, values=values)
    return [each for each in yaml.safe_load_all(text) if each]


class Release:
    """The release `kvstore` in a new namespace with the restricted Pod Security level."""

    def __init__(self, port: int, namespace: str, directory: Path) -> None:
        self.api, self.namespace, self.directory = Api(port), namespace, directory
        config = write_kubeconfig(directory / "kubeconfig", f"https://127.0.0.1:{port}", "secret")
        config.chmod(0o600)
        self._flags = (f"--kubeconfig={config}", f"--namespace={namespace}")
        labels = {
            f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")
        }
        self.api.create("/api/v1/namespaces", {"metadata": {"name": namespace, "labels": labels}})
        self._domain = f"kvstore-members.{namespace}.svc"
        pods = [f"kvstore-{number}" for number in range(4)]
        listeners = [(pod, number) for pod in pods for number in _PORTS]
        self.ports = dict(zip(listeners, free_ports(len(listeners)), strict=True))
        self._service = f"kvstore.{namespace}.svc"
        names = ["localhost", self._service, *(f"{pod}.{self._domain}" for pod in pods)]
        (directory / "hosts").write_text("".join(f"127.0.0.1 {name}\n" for name in names))

    def apply(self, values: dict[str, Any], *, fails: bool = False, chart: Path = CHART) -> str:
        arguments = ("upgrade", "--install", "kvstore", str(chart), "--timeout=3m", *self._flags)
        return helm(*arguments, values=values, fails=fails)

    def exists(self, plural: str, name: str, group: str) -> bool:
        path = f"/apis/{group}/v1/namespaces/{self.namespace}/{plural}/{name}"
        return self.api.request("GET", path)[0] == 200

    def complete(self, job: str) -> None:
        """Sets the conditions for which Helm waits."""
        now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        conditions = [
            {"type": each, "status": "True"} for each in ("SuccessCriteriaMet", "Complete")
        ]
        self.mark_succeeded(job, conditions=conditions, startTime=now, completionTime=now)

    def uninstall(self) -> None:
        subprocess.check_output([require("helm"), "uninstall", "kvstore", *self._flags])

    def get(self, plural: str, name: str, group: str = "") -> Any:
        start = f"/apis/{group}/v1" if group else "/api/v1"
        status, body = self.api.request(
            "GET", f"{start}/namespaces/{self.namespace}/{plural}/{name}"
        )
        assert status == 200, body
        return body

    def mark_succeeded(self, job: str, **fields: Any) -> None:
        """Stands in for the Job controller."""
        path = f"/apis/batch/v1/namespaces/{self.namespace}/jobs/{job}/status"
        update = self.get("jobs", job, "batch") | {"status": {"succeeded": 1, **fields}}
        status, body = self.api.request("PUT", path, update)
        assert status == 200, body

    def create_secret(self, name: str, entries: dict[str, str]) -> None:
        secret = {"metadata": {"name": name}, "stringData": entries}
        self.api.create(f"/api/v1/namespaces/{self.namespace}/secrets", secret)

    def secret(self, name: str) -> dict[str, str]:
        entries = self.get("secrets", name)["data"]
        return {key: base64.b64decode(value).decode() for key, value in entries.items()}

    def peer_url(self, pod: str) -> str:
        return f"https://{pod}.{self._domain}:{self.ports[pod, 2380]}"

    def responds(self, pod: str, path: str) -> bool:
        try:
            url = f"http://127.0.0.1:{self.ports[pod, 2381]}{path}"
            with urllib.request.urlopen(url, timeout=5) as response:
                return response.status == 200
        except OSError:
            return False

    @contextmanager
    def run(self, workload: Any, pod: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs the workload's container with its arguments, variables and volumes. Only ports and
        mount paths change. A private /etc/hosts keeps the names, so certificates must match. The
        client Service leads to the first member."""
        spec = workload["spec"]["template"]["spec"]
        (container,) = spec["containers"]
        volumes = {each["name"]: each for each in spec["volumes"]}
        volumes.setdefault("data", {"persistentVolumeClaim": {"claimName": f"data-{pod}"}})
        mounts = {
            each["mountPath"]: self._mount(volumes[each["name"]], pod)
            for each in container["volumeMounts"]
        }
        variables: dict[str, str] = {}
        for source in container.get("envFrom", ()):
            if "secretRef" in source:
                variables |= self.secret(source["secretRef"]["name"])
            else:
                variables |= self.get("configmaps", source["configMapRef"]["name"])["data"]
        variables |= {each["name"]: each.get("value", pod) for each in container.get("env", ())}

        def localize(word: str) -> str:
            word = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], word)
            first = self.ports["kvstore-0", 2379]
            word = word.replace(f"{self._service}:2379", f"{self._service}:{first}")
            for (name, port), free in self.ports.items():
                word = word.replace(
                    f"{name}.{self._domain}:{port}", f"{name}.{self._domain}:{free}"
                )
                if name == pod:
                    word = word.replace(f"0.0.0.0:{port}", f"127.0.0.1:{free}")
            return re.sub(f"(?:^|(?<==))({'|'.join(mounts)})", lambda at: mounts[at[1]], word)

        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        command = [require("unshare"), "--map-root-user", "--mount", "sh", "-c", script]
        command += [str(self.directory / "hosts"), sys.executable]
        command += container.get("command", ("python3", "-m", "kvstore.cli.main"))[1:]
        command += map(localize, container["args"])
        local = environment(**{name: localize(value) for name, value in variables.items()})
        with (
            (self.directory / f"{pod}.log").open("wb") as log,
            subprocess.Popen(command, stdout=log, stderr=log, env=local, cwd=ROOT) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    def _mount(self, volume: Any, pod: str) -> str:
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        path = self.directory / (claim or f"{pod}-{volume['name']}")
        path.mkdir(exist_ok=True)
        if "secret" in volume:
            for name, text in self.secret(volume["secret"]["secretName"]).items():
                (path / name).write_text(text)
        return str(path)
