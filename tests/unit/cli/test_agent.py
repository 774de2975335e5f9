"""Checks that `agent run` never silently ignores a flag."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from kvstore.cli.commands.agent.run import agent
from kvstore.cli.main import cli
from kvstore.cli.options import DURATION, GlobalOption

RUN = agent.get_command(click.Context(agent), "run")
assert RUN is not None
ALLOWED_WITH_CONFIG = {"config", "stop_timeout", "stop_with_agent", "metrics_listen", "log_level"}
LISTENER_FLAGS = (
    *("--consul-endpoints", "--listen-dns", "--dns-endpoints", "--node", "--data-dir"),
    *("--enable-script-checks", "--host-whitelist", "--dry-run", "--wait-for-port"),
)
"""Like --listen-consul, these apply to the host rather than to a service."""
PER_SERVICE_OPTIONS = [
    option
    for option in RUN.params
    if isinstance(option, click.Option) and not isinstance(option, GlobalOption)
    if option.name not in (*ALLOWED_WITH_CONFIG, "namespace")  # the default for the file
    if option.opts[0] not in ("--listen-consul", *LISTENER_FLAGS)
]


def usage_error(*words: str) -> str:
    done = CliRunner().invoke(cli, ["agent", "run", *words])
    assert done.exit_code == 2, done.output
    return done.output


@pytest.mark.parametrize("flag", LISTENER_FLAGS)
def test_flags_of_the_listener_are_not_ignored_without_it(flag: str) -> None:
    assert f"{flag} requires --listen-consul" in usage_error("--service=db", flag, "1")


@pytest.mark.parametrize("option", PER_SERVICE_OPTIONS, ids=lambda option: option.opts[0])
def test_per_service_flags_conflict_with_config(option: click.Option, tmp_path: Path) -> None:
    file = tmp_path / "services.yaml"
    file.write_text("services: [{service: db, port: 5432}]")
    value = "1s" if option.type is DURATION else "1"
    words = [option.opts[0]] if option.is_flag else [option.opts[0], value]
    assert f"{option.opts[0]} cannot be combined with --config" in usage_error(
        f"--config={file}", *words
    )


@pytest.mark.parametrize(
    ("flag", "needs"),
    [
        ("--check-interval=5s", "--check"),
        ("--check-timeout=5s", "--check"),
        ("--healthy-after=2", "--check"),
        ("--unhealthy-after=2", "--check"),
        ("--stop-timeout=5s", "a COMMAND"),
        ("--no-stop-with-agent", "a COMMAND"),
        ("--metrics-listen=127.0.0.1:9", "--mesh"),
        ("--upstreams=cart", "--mesh"),
        ("--sidecar-port=1", "--mesh"),
        ("--envoy=x", "--mesh"),
        ("--trace-to=http://h:4317", "--mesh"),
        ("--trace-sample=0", "--trace-to"),
    ],
)
def test_dependent_flag_names_its_requirement(flag: str, needs: str) -> None:
    assert f"requires {needs}" in usage_error("--service=db", "--port=1", flag)
