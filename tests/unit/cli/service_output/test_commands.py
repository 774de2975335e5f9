"""Tests for the service commands against an in-memory registry."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result

from kvstore.cli.main import cli
from kvstore.pb import registry_pb2 as pb
from tests.support.builds import ROOT
from tests.support.client.fake_registry import FakeRegistry


class Registry(FakeRegistry):
    """A fake registry with the additional RPCs that the service commands use."""

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[Any] = []
        self.settings = pb.Settings()

    def _ListServices(self, request: Any, context: Any) -> Any:
        self.requests.append(request)
        summary = pb.ServiceSummary(instances=len(self.instances), routable=1)
        summary.name.namespace, summary.name.service = "default", "payment"
        summary.by_status["UP"] = 1
        summary.guard.held, summary.guard.total, summary.guard.state = 3, 4, "engaged"
        return pb.ListServicesResponse(header=self._header(), services=[summary])

    def _GetInstances(self, request: Any, context: Any) -> Any:
        self.requests.append(request)
        response = super()._GetInstances(request, context)
        if request.selection.health == pb.Selection.ALL:
            del response.instances[:]
            response.instances.extend(self.instances.values())
        return response

    def _Drain(self, request: Any, context: Any) -> Any:
        self.requests.append(request)
        return pb.DrainResponse(header=self._header(), instances=self.instances.values())

    def _EndGuard(self, request: Any, context: Any) -> Any:
        self.requests.append(request)
        return pb.EndGuardResponse(header=self._header(), held=3)

    def _GetSettings(self, request: Any, context: Any) -> Any:
        return pb.GetSettingsResponse(settings=self.settings, stored=True)

    def _SetSettings(self, request: Any, context: Any) -> Any:
        self.settings = request.settings
        return pb.SetSettingsResponse()

    def _History(self, request: Any, context: Any) -> Any:
        self.requests.append(request)
        return pb.HistoryResponse(header=self._header(), as_of_revision=9, as_of_ms=1_000)

    def _Explain(self, request: Any, context: Any) -> Any:
        self.requests.append(request)
        finding = pb.RuleResult(rule="heartbeat", passes=False, text="none")
        return pb.ExplainResponse(findings=[finding], verdict="it missed its heartbeat")

    def _CreateNamespace(self, request: Any, context: Any) -> Any:
        return pb.CreateNamespaceResponse(created=True)

    def _DeleteNamespace(self, request: Any, context: Any) -> Any:
        return pb.DeleteNamespaceResponse(existed=False)

    def _ListNamespaces(self, request: Any, context: Any) -> Any:
        return pb.ListNamespacesResponse(namespaces=["default", "shop"])


@pytest.fixture
def registry() -> Iterator[Registry]:
    fake = Registry()
    yield fake
    fake.stop()


class Shell:
    """Runs commands against a registry."""

    def __init__(self, registry: Registry) -> None:
        self.where = f"--endpoints={registry.endpoint}"

    def run(self, *argv: str, code: int = 0, **more: Any) -> Result:
        result = CliRunner().invoke(cli, [self.where, "service", *argv], **more)
        assert result.exit_code == code, result.output
        return result

    def json(self, *argv: str) -> Any:
        return json.loads(self.run(*argv, "-w", "json").stdout)


@pytest.fixture
def shell(registry: Registry) -> Shell:
    return Shell(registry)


def test_one_shot_registration_and_output_formats(shell: Shell) -> None:
    done = shell.run("register", "payment", "--id=p-1", "--port=8080", "--tag=blue")
    assert done.stdout == "payment/p-1 at 127.0.0.1:8080 is registered\n"
    assert "marked DOWN in 86400s" in done.stderr
    (found,) = shell.json("get", "payment")
    expected = {"id": "p-1", "address": "127.0.0.1", "port": 8080, "status": "UP", "tags": ["blue"]}
    assert expected.items() <= found.items()
    lines = shell.run("get", "payment").stdout.splitlines()
    assert lines[0].split()[:3] == ["ID", "ADDRESS", "STATUS"]
    assert lines[1].split()[:3] == ["p-1", "127.0.0.1:8080", "UP"]
    assert "p-1" in shell.run("get", "payment", "-w", "table").stdout
    assert pb.GetInstancesResponse.FromString(
        shell.run("get", "payment", "-w", "protobuf").stdout_bytes
    ).instances


def test_address_may_include_the_port(shell: Shell, registry: Registry) -> None:
    for flags in (["--address=10.0.0.1:80"], ["--address=10.0.0.1:80", "--port=80"]):
        assert " at 10.0.0.1:80 is" in shell.run("register", "payment", *flags).stdout
    assert {(each.address, each.ports[0].number) for each in registry.registered} == {
        ("10.0.0.1", 80)
    }


def test_flags_override_json_fields(shell: Shell, registry: Registry) -> None:
    data = '{"port": 1, "zone": "a", "ttl_s": 20, "weight": 5}'
    shell.run("register", "payment", "--json", "-", "--zone=b", "--weight=0", input=data)
    (came,) = registry.registered
    assert (came.zone, came.ttl_s, came.weight, came.ports[0].number) == ("b", 20, 0, 1)


@pytest.mark.parametrize(
    ("argv", "stdin", "code", "message"),
    [
        ([], "", 128, "no port specified"),
        (["--address=a:80", "--port=81"], "", 128, "has port 80, but the main port is 81"),
        (["--address=a:b:80"], "", 128, "write an IPv6 address as [address]:port"),
        (["--port=http"], "", 128, "invalid --port 'http'"),
        (["--port=1", "--ttl=0"], "", 128, "--ttl must be at least 1s"),
        (["--port=1", "--ttl=1500ms"], "", 128, "--ttl must be a whole number of seconds"),
        (["--port=1", "--meta=x"], "", 128, "invalid --meta 'x'"),
        (["--port=1", "--weight=-1"], "", 128, "between 0 and 65535"),
        (["--port=1", "--status=bad"], "", 128, "invalid status 'bad'"),
        (["--json=-"], "{", 128, "invalid instance JSON"),
        (["--json=/no/such"], "", 6, "No such file or directory: /no/such"),
        (["--port=1", "-w", "fields"], "", 4, "fields not supported as output format"),
    ],
)
def test_invalid_registration(
    shell: Shell, registry: Registry, argv: list[str], stdin: str, code: int, message: str
) -> None:
    done = shell.run("register", "payment", *argv, code=code, input=stdin)
    assert message in done.stderr
    assert registry.registered == []


def test_server_error_is_printed_unchanged(shell: Shell, registry: Registry) -> None:
    message = "registry: the port main is 70000; 1 to 65535 are allowed"
    registry.fail["Register"] = (grpc.StatusCode.INVALID_ARGUMENT, message)
    assert shell.run("register", "a", "--port=70000", code=1).stderr == f"Error: {message}\n"


def test_unknown_namespace_error_has_a_hint(shell: Shell, registry: Registry) -> None:
    message = "registry: there is no namespace 'shop'; make it first (CreateNamespace)"
    registry.fail["Register"] = (grpc.StatusCode.NOT_FOUND, message)
    done = shell.run("register", "a", "-n", "shop", "--port=1", code=1)
    advice = "create it with `kvstore service namespace create shop`"
    assert done.stderr == f"Error: there is no namespace 'shop'; {advice}\n"


def test_get_lists_all_instances_by_default(shell: Shell, registry: Registry) -> None:
    shell.run("register", "payment", "--port=1", "--status=STARTING")
    assert [each["status"] for each in shell.json("get", "payment")] == ["STARTING"]
    assert shell.json("get", "payment", "--healthy") == []
    shell.json("get", "payment", "--prefer-healthy", "--tag=a", "--tag=b", "--zone=z")
    requests = registry.requests[-1].selection
    assert requests.health == pb.Selection.HEALTHY_OR_ELSE_ALL
    assert (list(requests.tags), requests.prefer_zone) == (["a", "b"], "z")
    assert "mutually exclusive" in shell.run("get", "p", "--all", "--healthy", code=128).stderr
    assert "--only-zone requires --zone" in shell.run("get", "p", "--only-zone", code=128).stderr


def test_status_shows_and_sets(shell: Shell, registry: Registry) -> None:
    shell.run("register", "payment", "--id=p-1", "--port=1")
    assert "payment/p-1 in namespace default" in shell.run("status", "payment", "p-1").stdout
    assert shell.json("status", "payment", "p-1", "degraded", "--reported")["status"] == "DEGRADED"
    assert (
        "instance p-2 of payment not found" in shell.run("status", "payment", "p-2", code=1).stderr
    )
    wrong = (["--release", "UP"], ["--reported"], ["FINE"])
    for argv in wrong:
        shell.run("status", "payment", "p-1", *argv, code=128)


def test_draining_all_instances_requires_the_flag(shell: Shell, registry: Registry) -> None:
    assert "an instance ID or --all" in shell.run("drain", "payment", code=128).stderr
    shell.run("drain", "payment", "--all", "p-1", code=128)
    assert shell.json("drain", "payment", "--all", "--wait=1s", "--reason=moving") == {
        "instances": [],
        "acknowledged": None,
    }
    assert (registry.requests[-1].wait.timeout_ms, registry.requests[-1].reason) == (1000, "moving")


def test_deregister_waits_for_acknowledgments(shell: Shell, registry: Registry) -> None:
    shell.run("register", "payment", "--id=p-1", "--port=1")
    done = shell.run("deregister", "payment", "p-1", "--wait=100ms")
    assert done.stdout == "payment/p-1 is deregistered\n"
    assert "0 subscribers acknowledged" in done.stderr
    again = shell.run("deregister", "payment", "p-1", code=1)
    assert again.stderr.startswith("Error: instance p-1 of payment not found")


def test_self_preservation_settings_and_namespaces(shell: Shell, registry: Registry) -> None:
    assert shell.json("list")[0]["guard"]["held"] == 3
    assert "kvstore service self-preservation confirm payment" in shell.run("list").stderr
    assert shell.json("self-preservation", "show")[0]["state"] == "engaged"
    assert "engaged" in shell.run("self-preservation", "show").stdout
    assert (
        shell.run("self-preservation", "show", "pay").stderr
        == "no service is in self-preservation\n"
    )
    assert shell.run("self-preservation", "lift", "payment").stdout.startswith(
        "3 instances of payment marked DOWN"
    )
    assert not registry.requests[-1].confirm
    assert shell.json("self-preservation", "confirm", "payment")["held"] == 3
    assert registry.requests[-1].confirm
    shell.run("settings", "set", "payment", "--percent=50")
    data = shell.json("settings", "set", "payment", "--window=1m", "--self-preservation=off")
    assert (data["guard_percent"], data["guard_window_s"], data["guard_enabled"]) == (50, 60, False)
    assert shell.json("settings", "set", "payment", "--reset")["guard_percent"] is None
    assert "nothing to change" in shell.run("settings", "set", "payment", code=128).stderr
    assert shell.json("namespace", "list") == ["default", "shop"]
    assert shell.run("namespace", "create", "a").stdout == "namespace a created\n"
    assert "namespace a not found" in shell.run("namespace", "delete", "a", code=1).stderr


def test_history_and_explain(shell: Shell, registry: Registry) -> None:
    assert shell.json("history", "payment") == []
    assert registry.requests[-1].newest_first
    then = shell.json("history", "payment", "--at", "2026-01-01T12:00:00Z")
    assert then["revision"] == 9
    assert registry.requests[-1].time_ms == 1_767_268_800_000
    shell.run("history", "payment", "--at=1m", "--revision=3", code=128)
    shell.run("history", "--revision=3", code=128)
    assert "✗ heartbeat  none" in shell.run("explain", "payment", "p-1", "--tag=x").stdout
    assert list(registry.requests[-1].selection.tags) == ["x"]
    assert shell.json("explain", "payment", "p-1")["findings"][0]["passes"] is False


def test_top_without_a_terminal_is_text(shell: Shell) -> None:
    assert "no services registered" in shell.run("top", "--count=1").stdout
    shell.run("register", "payment", "--id=p-1", "--port=1")
    text = shell.run("top", "--count=2", "--interval=10ms").stdout
    assert text.count("SERVICE  INSTANCES  HEALTH") == 2
    assert shell.json("top", "--count=1")[0]["by_status"] == {"UP": 1}


def test_completion_queries_the_cluster(shell: Shell, registry: Registry) -> None:
    shell.run("register", "payment", "--id=p-1", "--port=1")

    def complete(*words: str, **variables: str) -> list[str]:
        line = " ".join(("kvstore", shell.where, "service", *words))
        environment = {
            "_KVSTORE_COMPLETE": "bash_complete",
            "COMP_WORDS": line,
            "COMP_CWORD": str(len(words) + 2),
            **variables,
        }
        done = CliRunner().invoke(cli, [], env=environment, prog_name="kvstore")
        return done.output.split()

    assert complete("get", "pa") == ["plain,payment"]
    assert complete("get", "pa", KVSTORE_USER="al") == ["plain,payment"]  # does not prompt
    assert complete("deregister", "payment", "p") == ["plain,p-1"]
    assert complete("get", "payment", "-n", "sh") == ["plain,shop"]
    registry.stop()
    assert complete("get", "pa") == []


COMMAND = (sys.executable, "-m", "kvstore.cli.main")


@contextlib.contextmanager
def started(shell: Shell, *argv: str) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(
        [*COMMAND, shell.where, "service", *argv],
        cwd=ROOT,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    with process:
        try:
            yield process
        finally:
            process.kill()  # no effect if it has exited


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_heartbeat_registration_is_removed_on_exit(
    shell: Shell, registry: Registry, number: signal.Signals
) -> None:
    flags = ("--id=p-1", "--port=1", "--heartbeat", "--ttl=1s")
    with started(shell, "register", "payment", *flags) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "payment/p-1 at 127.0.0.1:1 is registered\n"
        assert registry.instances["p-1"].ttl_s == 1
        running.send_signal(number)
        _, err = running.communicate(timeout=10)
    assert running.returncode == 0, err
    assert "payment/p-1 is deregistered" in err
    assert registry.instances == {}
