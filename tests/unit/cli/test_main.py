"""Tests for the top-level command: version, lazy loading and usage errors."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from kvstore import __version__
from kvstore.cli.command_table import all_commands
from kvstore.cli.main import cli
from tests.support.builds import ROOT, chosen


def run(*argv: str, **options: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *argv], capture_output=True, text=True, timeout=30, check=False
    )


def test_version_includes_the_protocol_version() -> None:
    lines = CliRunner().invoke(cli, ["--version"]).output.splitlines()
    assert lines[0] == f"kvstore Version: {__version__}"
    assert lines[1].startswith("etcd Protocol Version: 3.6.")
    assert "etcd Version: 3.6.0" in lines
    assert f"Build: {chosen()}" in lines
    assert CliRunner().invoke(cli, ["serve", "--version"]).output.splitlines() == lines


def test_the_protocol_version_is_the_one_that_the_node_reports() -> None:
    from kvstore.base.versions import PROTOCOL_VERSION
    from kvstore.store.member.maintenance.maintenance import CLUSTER_VERSION

    assert PROTOCOL_VERSION == CLUSTER_VERSION


def test_help_lists_the_commands_and_loads_none() -> None:
    code = (
        "import sys\nfrom kvstore.cli.main import cli\n"
        "cli(['--help'], standalone_mode=False)\n"
        "heavy = {'grpc', 'kvstore.server.daemon', 'kvstore.store', 'aiohttp', 'lmdb'}\n"
        "heavy &= set(sys.modules)\n"
        "sys.exit(str(heavy) if heavy else 0)"
    )
    done = run("-c", code)
    assert (done.returncode, done.stderr) == (0, "")
    for name, entry in all_commands().items():
        assert name in done.stdout
        assert entry.help in done.stdout.partition("--endpoints")[0]


def test_serve_help_comes_from_the_flag_table() -> None:
    result = CliRunner().invoke(cli, ["serve", "--help"])
    assert result.exit_code == 0
    assert "--listen-client-urls 'http://localhost:2379'" in result.output


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--electon-timeout=1"], "did you mean --election-timeout?"),
        (
            ["--listen-metrics-urls=https://127.0.0.1:1"],
            "requires a certificate",
        ),
        (["--election-timeout=1"], "less than 5 heartbeats"),
    ],
)
def test_invalid_serve_flags_exit_with_2(flags: list[str], message: str) -> None:
    result = CliRunner().invoke(cli, ["serve", *flags])
    assert result.exit_code == 2
    assert result.output.startswith("kvstore serve: ")
    assert message in result.output


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("nothing", 128, "No such command 'nothing'."),
        ("downgrade", 128, "No such command 'downgrade'.\n"),
        ("delete a", 128, "No such command 'delete'. Did you mean 'del'?"),
        ("gte a", 128, "No such command 'gte'. Did you mean 'get'?"),
        ("service regster a", 128, "No such command 'regster'. Did you mean 'register'?"),
        ("member lst", 128, "No such command 'lst'. Did you mean 'list'?"),
        ("get --prefx a", 128, "No such option '--prefx'. Did you mean '--prefix'?"),
        ("--endpoint=a get a", 128, "No such option '--endpoint'. Did you mean '--endpoints'?"),
        ("--command-timeout=x get a", 128, "'x' is not a duration"),
        ("version more", 128, "unexpected extra argument"),
        ("check prf", 2, "No such command 'prf'. Did you mean 'perf'?"),
        ("local --siz=3", 2, "No such option '--siz'."),
        ("agent run --servce=a", 2, "No such option '--servce'. Did you mean '--service'?"),
    ],
)
def test_a_wrong_command_line_has_its_exit_code_and_a_suggestion(
    line: str, code: int, message: str
) -> None:
    result = CliRunner().invoke(cli, line.split())
    assert (result.exit_code, result.output.count("Error: ")) == (code, 1)
    assert message in result.output


def test_ctrl_c_shows_no_traceback_while_modules_are_imported(tmp_path: Path) -> None:
    """Simulates Ctrl-C during the import of `click`, the first slow import."""
    interrupted = "import os, signal, time\nos.kill(os.getpid(), signal.SIGINT)\ntime.sleep(10)\n"
    (tmp_path / "click.py").write_text(interrupted)
    done = subprocess.run(
        [sys.executable, "-m", "kvstore.cli.main", "get", "a"],
        env={**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"},
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGINT, "", "")


@pytest.mark.integration
def test_optimized_python_is_rejected() -> None:
    # Read the regular bytecode cache, because -O has its own and would compile 500 modules.
    script = (
        "import functools, runpy, importlib._bootstrap_external as loader\n"
        "loader.cache_from_source = functools.partial(loader.cache_from_source, optimization='')\n"
        "runpy.run_module('kvstore.cli.main', run_name='__main__')"
    )
    done = run("-O", "-B", "-c", script, "serve")
    assert done.returncode == 2
    assert "cannot run with python -O" in done.stderr


def test_output_is_discarded_if_standard_output_is_closed() -> None:
    script = '"$0" -m kvstore.cli.main completion bash >&-'
    done = subprocess.run(
        ["sh", "-c", script, sys.executable], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def all_options(command: click.Command) -> Iterator[click.Option]:
    yield from (each for each in command.params if isinstance(each, click.Option))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from all_options(subcommand)


def test_every_option_has_help() -> None:
    assert [each.opts for each in all_options(cli) if not each.help] == []
