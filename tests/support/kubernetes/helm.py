"""Runs Helm against an API server without nodes, and runs the resulting pods as local processes."""

from __future__ import annotations

import base64
import json
import re
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import yaml

from tests.support import commits
from tests.support.builds import ROOT, environment
from tests.support.kubernetes.real import Api, write_kubeconfig
from tests.support.ports import free_ports
from tests.support.tools import require

__all__ = ("CHART", "Release", "chart_at", "helm", "render")

CHART = ROOT / "deploy" / "helm" / "kvstore"
_PORTS = (2379, 2380, 2381, 8600, 8500, 8761, 2181)


def helm(
    *arguments: str, values: dict[str, Any], fails: bool = False, program: str = "helm"
) -> str:
    """Returns standard output, or standard error if the command is expected to fail."""
    done = subprocess.run(
        [require(program), *arguments, "--values=-"],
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


def chart_at(commit: str, directory: Path) -> Path:
    """Returns the chart of an earlier commit."""
    commits.require(commit, directory / "sources")
    archive = subprocess.check_output([require("git"), "archive", commit, "deploy"], cwd=ROOT)
    subprocess.run([require("tar"), "x"], input=archive, cwd=directory, check=True)
    return directory / "deploy/helm/kvstore"


def _hook_events(resource: Any) -> str:
    return resource["metadata"].get("annotations", {}).get("helm.sh/hook", "")


class Release:
    """The release `kvstore` in a new namespace with the restricted Pod Security level."""

    def __init__(self, port: int, namespace: str, directory: Path, program: str = "helm") -> None:
        """`program` is `helm3` for Helm 3."""
        self._program = program
        self.api, self.namespace, self.directory = Api(port), namespace, directory
        self._server = f"https://127.0.0.1:{port}"
        config = write_kubeconfig(directory / "kubeconfig", self._server, "secret")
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

    def apply(
        self,
        values: dict[str, Any],
        *flags: str,
        fails: bool = False,
        chart: Path = CHART,
        during_auth: Callable[[], None] = lambda: None,
    ) -> str:
        """Installs or upgrades the release with Helm, and runs the hooks for which it waits.
        Returns Helm's output and the logs of failed hooks."""
        arguments = ("upgrade", "--install", "kvstore", str(chart), "--timeout=3m", *self._flags)
        failures = ""
        with ThreadPoolExecutor() as pool:
            applied = pool.submit(
                helm, *arguments, *flags, values=values, fails=fails, program=self._program
            )
            while not applied.done():
                for job in filter(_hook_events, self._pending_jobs()):
                    is_auth = job["metadata"]["name"] == "kvstore-auth"
                    failures += self._run_job(job, during_auth if is_auth else lambda: None)
                time.sleep(0.1)
        assert fails or not failures, failures
        return applied.result() + failures

    def sync(self, values: dict[str, Any], *, chart: Path = CHART, waits: bool = True) -> str:
        """Applies the output of `helm template`, and prunes Secrets that are not in it. Returns the
        log of a failed hook.

        With `waits`, the rest is applied only after the hooks have succeeded, as in Argo CD.
        Otherwise the hooks run last, which is the worst case of `kubectl apply`.
        """
        text = helm("template", "kvstore", str(chart), *self._flags, values=values)
        resources = [each for each in yaml.safe_load_all(text) if each]
        hooks = [each for each in resources if "pre-" in _hook_events(each)]
        others = [each for each in resources if not _hook_events(each)]
        prune = ("--prune", "--all", "--prune-allowlist=core/v1/Secret")
        if not waits:
            self._kubectl("apply", others)
        if hooks:
            self._kubectl("apply", hooks)
            failures = "".join(map(self._run_job, filter(_hook_events, self._pending_jobs())))
            self._kubectl("delete", hooks)
            if failures:
                return failures
        self._kubectl("apply", others, *prune)
        return ""

    def apply_without_hooks(self, values: dict[str, Any]) -> None:
        """Like `kubectl apply` of a chart whose hooks cannot start."""
        resources = render(values, *self._flags)
        self._kubectl("apply", [each for each in resources if not _hook_events(each)])

    def delete_without_hooks(self, values: dict[str, Any]) -> None:
        """Removes what `apply_without_hooks` has created."""
        self._kubectl("delete", render(values, *self._flags), "--ignore-not-found")

    def _kubectl(self, verb: str, resources: list[Any], *flags: str) -> None:
        cache = f"--cache-dir={self.directory / 'kubectl'}"
        command = [require("kubectl"), verb, "--filename=-", cache, *self._flags, *flags]
        text = yaml.safe_dump_all(resources)
        done = subprocess.run(command, input=text, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    def _pending_jobs(self) -> list[Any]:
        jobs = self.get("jobs", "", "batch")["items"]
        return [each for each in jobs if not each["status"].get("conditions")]

    def _run_job(self, job: Any, meanwhile: Callable[[], None] = lambda: None) -> str:
        """Stands in for the Job controller, without retries. Returns the log if the Job fails."""
        name, succeeded = job["metadata"]["name"], False
        now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        try:
            with self.run(job, name) as process:
                meanwhile()
                succeeded = process.wait(150) == 0
        finally:
            if succeeded:
                conditions = ("SuccessCriteriaMet", "Complete")
                status = {"succeeded": 1, "completionTime": now}
            else:
                conditions, status = ("FailureTarget", "Failed"), {"failed": 1}
            status["conditions"] = [{"type": each, "status": "True"} for each in conditions]
            if self.api.request("GET", self.path("jobs", name, "batch"))[0] != 404:
                self.set_status("jobs", name, "batch", startTime=now, **status)
        return "" if succeeded else (self.directory / f"{name}.log").read_text()

    def bootstrap_job(self) -> Any:
        """Returns the Job that waits for the cluster to form."""
        (job,) = (each for each in self._pending_jobs() if "-init-" in each["metadata"]["name"])
        return job

    def report_ready(self) -> None:
        """Reports a ready member in the StatefulSet, and runs the Job that waits for that."""
        self.set_status("statefulsets", "kvstore", "apps", replicas=1, readyReplicas=1)
        assert self._run_job(self.bootstrap_job()) == ""

    def run_dns_jobs(self) -> None:
        """Runs the Job that sets the ports of the Service for DNS, if it has not run yet."""
        for job in self._pending_jobs():
            if job["metadata"]["labels"].get("app.kubernetes.io/component") == "dns":
                assert self._run_job(job) == ""

    def uninstall(self) -> None:
        subprocess.check_output([require(self._program), "uninstall", "kvstore", *self._flags])

    def path(self, plural: str, name: str = "", group: str = "") -> str:
        start = f"/apis/{group}/v1" if group else "/api/v1"
        return f"{start}/namespaces/{self.namespace}/{plural}/{name}".rstrip("/")

    def get(self, plural: str, name: str, group: str = "") -> Any:
        """Returns an object, or the list of all if `name` is empty."""
        status, body = self.api.request("GET", self.path(plural, name, group))
        assert status == 200, body
        return body

    def set_status(self, plural: str, name: str, group: str = "", **fields: Any) -> None:
        """Stands in for a controller or the kubelet."""
        path = f"{self.path(plural, name, group)}/status"
        status, body = self.api.request("PATCH", path, {"status": fields})
        assert status == 200, body

    def mark_succeeded(self, job: str) -> None:
        self.set_status("jobs", job, "batch", succeeded=1)

    def create_secret(self, name: str, entries: dict[str, str]) -> None:
        secret = {"metadata": {"name": name}, "stringData": entries}
        self.api.create(f"/api/v1/namespaces/{self.namespace}/secrets", secret)

    def secret(self, name: str) -> dict[str, str]:
        entries = self.get("secrets", name)["data"]
        return {key: base64.b64decode(value or "").decode() for key, value in entries.items()}

    def peer_url(self, pod: str) -> str:
        return f"https://{pod}.{self._domain}:{self.ports[pod, 2380]}"

    def responds(self, pod: str, path: str) -> bool:
        try:
            url = f"http://127.0.0.1:{self.ports[pod, 2381]}{path}"
            with urllib.request.urlopen(url, timeout=5) as response:
                return response.status == 200
        except OSError:
            return False

    def variables(self, workload: Any, pod: str) -> dict[str, str]:
        """Returns the environment of the workload's container."""
        (container,) = workload["spec"]["template"]["spec"]["containers"]
        variables: dict[str, str] = {}
        for source in container.get("envFrom", ()):
            if "secretRef" in source:
                variables |= self.secret(source["secretRef"]["name"])
            else:
                variables |= self.get("configmaps", source["configMapRef"]["name"])["data"]
        for each in container.get("env", ()):
            if source := each.get("valueFrom", {}).get("secretKeyRef"):
                variables[each["name"]] = self.secret(source["name"])[source["key"]]
            else:
                variables[each["name"]] = each.get("value", pod)
        return variables

    def _kubeconfig(self, account: str) -> Path:
        path = f"{self.path('serviceaccounts', account)}/token"
        status, body = self.api.request("POST", path, {"spec": {}})
        assert status == 201, body
        file = self.directory / f"{account}.kubeconfig"
        return write_kubeconfig(file, self._server, body["status"]["token"])

    @contextmanager
    def run(self, workload: Any, pod: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs the workload's container with its arguments, variables and volumes. Only ports and
        mount paths change. A private /etc/hosts keeps the names, so certificates must match. The
        client Service leads to the first member."""
        spec = workload["spec"]["template"]["spec"]
        (container,) = spec["containers"]
        volumes = {each["name"]: each for each in spec.get("volumes", ())}
        volumes.setdefault("data", {"persistentVolumeClaim": {"claimName": f"data-{pod}"}})
        mounts = {
            each["mountPath"]: self._mount(volumes[each["name"]], pod)
            for each in container.get("volumeMounts", ())
        }
        variables = self.variables(workload, pod)
        account = self.get("serviceaccounts", spec["serviceAccountName"])
        if account.get("automountServiceAccountToken", True):
            variables["KUBECONFIG"] = str(self._kubeconfig(spec["serviceAccountName"]))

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
            if not mounts:
                return word
            return re.sub(f"(?:^|(?<==))({'|'.join(mounts)})", lambda at: mounts[at[1]], word)

        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        command = [require("unshare"), "--map-root-user", "--mount", "sh", "-c", script]
        command += [str(self.directory / "hosts"), sys.executable]
        command += container.get("command", ("python3", "-m", "kvstore.cli.main"))[1:]
        command += map(localize, container["args"])
        local = environment(**{name: localize(value) for name, value in variables.items()})
        local["PYTHONUNBUFFERED"] = "1"  # as in the image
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
