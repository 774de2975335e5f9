"""Tests for client commands that need no server: flag parsing, exit codes and imports."""

from __future__ import annotations

import socket
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

from kvstore.cli import options
from kvstore.cli.command_table import all_commands
from kvstore.cli.commands import lease
from kvstore.cli.context import Session
from kvstore.cli.main import cli
from kvstore.cli.options import ClientCommand, global_values
from kvstore.client.errors import DeadlineError
from kvstore.pb import rpc_pb2 as pb


def run(*argv: str, **more: Any) -> Result:
    return CliRunner().invoke(cli, list(argv), **more)


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Replaces the command body, and records the global flags and options that it received."""
    found: list[dict[str, Any]] = []

    def record(_self: ClientCommand, ctx: click.Context) -> None:
        found.append({**global_values(ctx), **ctx.params})

    monkeypatch.setattr(ClientCommand, "invoke", record)
    return found


@pytest.mark.parametrize(
    "argv",
    [
        ["--endpoints=x:1", "-w", "json", "--hex", "get", "k", "--prefix"],
        ["get", "k", "--prefix=true", "--endpoints", "x:1", "-w=json", "--hex=true"],
        ["-w=json", "--hex=true", "--debug=false", "get", "k", "--prefix", "--endpoints=x:1"],
        ["--endpoints", "x:1", "--insecure-transport", "-w=json", "get", "k", "--prefix", "--hex"],
        ["-wjson", "get", "--prefix", "--keys-only=false", "k", "--endpoints=x:1", "--hex"],
        ["--endpoints=y:2", "get", "--endpoints=x:1", "k", "--prefix", "-w", "json", "--hex"],
    ],
)
def test_global_flags_may_appear_anywhere_and_the_last_wins(
    seen: list[dict[str, Any]], argv: list[str]
) -> None:
    assert run(*argv).exit_code == 0
    values = seen[0]
    assert (values["endpoints"], values["write_out"], values["hex"]) == ("x:1", "json", True)
    assert (values["args"], values["prefix"], values["keys_only"]) == (("k",), True, False)
    assert (values["command_timeout"], values["insecure_transport"]) == (5.0, True)


@pytest.mark.parametrize("value", ["-w=5", "--debug=true", "--debug=false", "--", "-h"])
@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_value_that_resembles_a_flag_stays_as_typed(
    seen: list[dict[str, Any]], value: str, position: int
) -> None:
    argv = ["lease", "list"]
    argv[position:position] = ["--password", value, "-w=json"]
    assert run(*argv).exit_code == 0
    assert (seen[0]["password"], seen[0]["write_out"], seen[0]["debug"]) == (value, "json", False)


def test_an_empty_value_does_not_consume_the_next_argument(seen: list[dict[str, Any]]) -> None:
    run("get", "-w=", "k")
    assert (seen[0]["write_out"], seen[0]["args"]) == ("", ("k",))


def test_a_disabled_flag_ends_an_option_without_a_value(seen: list[dict[str, Any]]) -> None:
    run("get", "--insecure-transport", "--debug=false", "k")
    assert (seen[0]["insecure_transport"], seen[0]["args"]) == (True, ("k",))


@pytest.mark.parametrize(
    ("line", "name", "expected"),
    [
        ("del k --prefix --prefix=false", "prefix", False),
        ("del k --prefix=false --prefix", "prefix", True),
        ("--hex get k --hex=false", "hex", False),
        ("--hex=false get k --hex", "hex", True),
        ("get k --hex=false --hex", "hex", True),
        ("get k", "insecure_skip_tls_verify", True),
        ("get k --insecure-skip-tls-verify=false", "insecure_skip_tls_verify", False),
        ("--insecure-skip-tls-verify=false get k", "insecure_skip_tls_verify", False),
    ],
)
def test_the_last_value_of_a_boolean_flag_wins(
    seen: list[dict[str, Any]], line: str, name: str, expected: bool
) -> None:
    run(*line.split(), env={"KVSTORE_INSECURE_SKIP_TLS_VERIFY": "true"})
    assert seen[0][name] is expected


@pytest.mark.parametrize("invalid", ["--prefix=no", "--prefix="])
@pytest.mark.parametrize("valid", ["--prefix", "--prefix=false"])
def test_a_valid_boolean_does_not_hide_an_invalid_one(
    seen: list[dict[str, Any]], invalid: str, valid: str
) -> None:
    assert run("del", "k", invalid, valid).exit_code == 128
    assert run("del", "k", valid, invalid).exit_code == 128
    assert not seen


def test_flags_override_environment_variables(seen: list[dict[str, Any]]) -> None:
    environment = {"KVSTORE_ENDPOINTS": "e:1", "KVSTORE_COMMAND_TIMEOUT": "1m30s"}
    run("get", "k", env=environment)
    run("--endpoints=f:1", "get", "k", env=environment)
    # ETCDCTL_* variables apply too, with lower precedence.
    run("get", "k", env={**environment, "ETCDCTL_ENDPOINTS": "g:1", "ETCDCTL_CACERT": "ca.pem"})
    assert [(each["endpoints"], each["command_timeout"], each["cacert"]) for each in seen] == [
        ("e:1", 90.0, None),
        ("f:1", 90.0, None),
        ("e:1", 90.0, "ca.pem"),
    ]


@pytest.mark.parametrize(
    ("argv", "code", "message"),
    [
        (["get"], 128, "Error: get command needs one argument as key"),
        (["get", "--nosuch", "k"], 128, "No such option"),
        (["get", "k", "--command-timeout=soon"], 128, "is not a duration such as 5s"),
        (["get", "k", "-w", "xml"], 4, "Error: unsupported output format 'xml'"),
        (["get", "k", "-w", "table"], 4, "Error: table not supported as output format"),
        (["get", "k", "--cert=/dev/null"], 128, "--cert requires --key"),
        (["put", "k", "v", "--lease=zz"], 128, "Error: bad lease ID ('zz'), expecting ID in Hex"),
        (
            ["get", "k", "--cacert=/no/such"],
            6,
            "Error: --cacert: /no/such: No such file or directory",
        ),
        (["get", "k", "--endpoints=host:port"], 128, "'port' is not a port"),
        (["completion", "tcsh"], 4, "unsupported shell 'tcsh'"),
        (["snapshot", "status", "/no/such"], 6, "Error: file not found: /no/such"),
        (["--hex", "serve"], 2, "--hex does not apply to `kvstore serve`"),
    ],
)
def test_errors_have_a_message_and_etcdctls_exit_code(
    argv: list[str], code: int, message: str
) -> None:
    result = run(*argv)
    assert result.exit_code == code
    assert message in result.output
    assert "Traceback" not in result.output


def test_unreachable_server_names_the_endpoint_and_exits_with_2() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        where = f"127.0.0.1:{taken.getsockname()[1]}"
        # the first timeout may expire before the connection is refused
        for timeout in ("300ms", "3s"):
            result = run("get", "k", f"--endpoints={where}", f"--command-timeout={timeout}")
            if "cannot connect" in result.output:
                break
    assert result.exit_code == 2
    assert result.output.startswith(f"Error: cannot connect to {where} (")
    assert result.output.count("\n") == 1


def client_commands() -> list[tuple[str, ...]]:
    found: list[tuple[str, ...]] = []
    for name, entry in all_commands().items():
        if not entry.module.startswith("kvstore.extensions") and "commands" not in entry.module:
            continue
        context = click.Context(cli)
        command = cli.get_command(context, name)
        inner = command.list_commands(context) if isinstance(command, click.Group) else []
        found += [(name, each) for each in inner] or [(name,)]
    return found


@pytest.mark.parametrize("command", client_commands(), ids=" ".join)
def test_help_has_a_purpose_and_examples(command: tuple[str, ...]) -> None:
    result = run(*command, "--help")
    assert result.exit_code == 0
    purpose = result.output.split("\n")[2].strip()
    assert purpose.endswith((".", ";", ",")) or len(purpose) > 50
    if command[0] not in ("version", "completion"):
        assert "Examples:\n  kvstore " in result.output or "Examples:\n  echo" in result.output
        assert "Global options:" in result.output


def test_a_client_command_loads_nothing_of_the_server() -> None:
    code = (
        "import sys, contextlib\nfrom kvstore.cli.main import cli\nwith "
        "contextlib.suppress(SystemExit):\n  cli(['get', 'k', '--endpoints=127.0.0.1:1', "
        "'--command-timeout=10ms'])\nbad = [m for m in sys.modules if "
        "m.startswith(('kvstore.store', 'kvstore.server.daemon', 'kvstore.frontends', 'raft', "
        "'aiohttp', 'lmdb', 'rich'))]\nsys.exit(str(bad) if bad else 0)"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False
    )
    assert done.returncode == 0, done.stderr


def test_every_global_flag_has_a_variable() -> None:
    for option in options.GLOBAL_OPTIONS:
        assert option.name is not None
        name = option.opts[-1].lstrip("-").replace("-", "_").upper()
        assert option.envvar == [f"KVSTORE_{name}", f"ETCDCTL_{name}"]


def test_keep_alive_retries_until_the_ttl_has_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)

    def call(*_args: Any, **_options: Any) -> Any:
        if slept:
            raise DeadlineError("Deadline Exceeded")
        return pb.LeaseKeepAliveResponse(ID=1, TTL=45)

    monkeypatch.setattr(lease, "time", clock)
    monkeypatch.setattr(Session, "call", call)
    assert run("lease", "keep-alive", "1").exit_code == 1
    assert sum(slept) == 45
