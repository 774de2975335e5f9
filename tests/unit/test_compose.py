"""Tests without Docker that the Compose files parse and refer to existing commands and files."""

from __future__ import annotations

import re
import socket
import subprocess
import threading
from pathlib import Path
from typing import Any

import click
import pytest
import yaml
from cryptography import x509

from kvstore.agent.containers.container import read_container
from kvstore.agent.containers.labels import Host, services_of
from kvstore.cli.main import cli
from kvstore.security.pki_directory import hosts_of
from kvstore.server.flags import FLAGS
from tests.support.command import kvstore
from tests.support.external.fake_engine import container_info
from tests.support.image_health import health_command, is_healthy

ROOT = Path(__file__).resolve().parents[2]
COMPOSE: dict[str, Any] = yaml.safe_load((ROOT / "docker-compose.yml").read_text())
SERVICES: dict[str, Any] = COMPOSE["services"]
MEMBERS = [name for name in SERVICES if SERVICES[name]["command"][0] == "serve"]
DEMO = [name for name in SERVICES if SERVICES[name].get("profiles") == ["demo"]]


def test_members_start_by_default_and_the_demo_needs_a_profile() -> None:
    assert MEMBERS == ["n1", "n2", "n3"]
    assert {*DEMO, "certs", "prometheus"} == set(SERVICES) - set(MEMBERS)
    assert SERVICES["prometheus"]["profiles"] == ["monitoring"]
    assert len([name for name in DEMO if name.startswith("greeting-")]) == 3


def test_the_variable_selects_the_build_and_the_image_and_defaults_to_pure_python():
    choice = "${KVSTORE_COMPILE:-0}"
    image = f"kvstore:compile-{choice}"
    assert {SERVICES[name]["image"] for name in (*MEMBERS, *DEMO)} == {image}
    (build,) = (each["build"] for each in SERVICES.values() if "build" in each)
    assert build["args"] == {"KVSTORE_COMPILE": choice}
    containers, sidecars = (
        yaml.safe_load((ROOT / "examples" / name).read_text())["services"]
        for name in ("containers.yml", "sidecars.yml")
    )
    assert {each["image"] for each in containers.values()} == {image}
    assert sidecars["registry"]["build"]["dockerfile_inline"].startswith(f"FROM {image}\n")
    assert sidecars["registry"]["image"].endswith(choice)


@pytest.mark.parametrize(
    ("value", "status", "installs_compiler"),
    [("0", 0, False), ("1", 0, True), ("yes", 1, False), ("", 1, False)],
)
def test_only_the_compiled_image_installs_a_compiler(tmp_path, value, status, installs_compiler):
    """Runs the Dockerfile's first command with an `apt-get` that prints its arguments."""
    dockerfile = (ROOT / "Dockerfile").read_text().replace("\\\n", "")
    assert "\nARG KVSTORE_COMPILE=1\n" in dockerfile
    first, *others = re.findall(r"(?m)^RUN (.*)", dockerfile)
    assert not [command for command in others if "apt-get" in command]
    (tmp_path / "apt-get").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "apt-get").chmod(0o755)
    variables = {"PATH": str(tmp_path), "KVSTORE_COMPILE": value}
    done = subprocess.run(["/bin/sh", "-c", first], env=variables, capture_output=True, text=True)
    assert (done.returncode, "gcc" in done.stdout) == (status, installs_compiler)
    assert (f"invalid KVSTORE_COMPILE={value}:" in done.stderr) == bool(status)


@pytest.mark.parametrize("name", MEMBERS)
def test_member_flags_exist(name: str) -> None:
    known = {flag.name for flag in FLAGS}
    flags = [each.removeprefix("--").partition("=")[0] for each in SERVICES[name]["command"][1:]]
    assert set(flags) <= known
    by_size = SERVICES[name]["environment"]["KVSTORE_AUTO_COMPACTION_QUOTA_PERCENT"]
    assert by_size == "${KVSTORE_COMPACTION_PERCENT:-}"


def test_members_verify_peers_with_the_generated_certificate(tmp_path: Path) -> None:
    kvstore(
        *(each.replace("/var/lib/kvstore", str(tmp_path)) for each in SERVICES["certs"]["command"])
    )
    for name in MEMBERS:
        member = SERVICES[name]
        assert member["depends_on"] == {"certs": {"condition": "service_completed_successfully"}}
        assert "certs:/certs:ro" in member["volumes"]
        assert f"--initial-advertise-peer-urls=https://{name}:2380" in member["command"]
        assert name in hosts_of(
            x509.load_pem_x509_certificate((tmp_path / "pki/member.pem").read_bytes())
        )
        for flag in ("CERT", "KEY", "TRUSTED_CA"):
            path = Path(member["environment"][f"KVSTORE_PEER_{flag}_FILE"])
            assert (tmp_path / path.relative_to("/certs")).is_file()


@pytest.mark.parametrize("name", [name for name in DEMO if name.startswith("greeting-")])
def test_agent_commands_parse(name: str) -> None:
    context = click.Context(cli, **cli.context_settings)
    words = SERVICES[name]["command"]
    agent = cli.get_command(context, words[0])
    assert isinstance(agent, click.Group)
    run = agent.get_command(context, words[1])
    assert run is not None
    assert "--" in words
    run.make_context("run", list(words[2:]), parent=context)


@pytest.mark.parametrize("name", DEMO)
def test_demo_files_exist(name: str) -> None:
    service = SERVICES[name]
    assert service["volumes"] == ["./examples/demo:/demo:ro"]
    words = [*service.get("entrypoint", ()), *service["command"]]
    files = [word for word in words if word.startswith("/demo/")]
    assert files
    for file in files:
        assert (ROOT / "examples" / file.removeprefix("/")).is_file()


def test_published_ports_are_unique_and_on_loopback() -> None:
    published = [port for each in SERVICES.values() for port in each.get("ports", ())]
    assert all(port.startswith("127.0.0.1:") for port in published)
    bindings = [tuple(port.split(":")[1:2]) + (port.partition("/")[2],) for port in published]
    assert len(set(bindings)) == len(bindings)
    assert set(COMPOSE["volumes"]) == {*MEMBERS, "certs", "prometheus"}


def test_prometheus_scrapes_every_member_and_loads_the_rules() -> None:
    source, target, _ = SERVICES["prometheus"]["volumes"][0].split(":")
    assert f"--config.file={target}/prometheus.yml" in SERVICES["prometheus"]["command"]
    config = yaml.safe_load((ROOT / source / "prometheus.yml").read_text())
    [job] = config["scrape_configs"]
    assert job["static_configs"] == [{"targets": [f"{name}:2379" for name in MEMBERS]}]
    assert [(ROOT / source / name).is_file() for name in config["rule_files"]] == [True]


@pytest.mark.parametrize(
    ("answer", "healthy"),
    [
        (b'HTTP/1.0 200 OK\r\n\r\n{"health":"true"}', True),
        (b"HTTP/1.1 503 Service Unavailable\r\n\r\n200", False),
        (b"", False),
        (None, False),
    ],
)
def test_image_health_check_reflects_the_member_status(answer: bytes | None, healthy: bool) -> None:
    request_lines: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        if answer is None:
            server.close()

        def serve() -> None:
            connection, _ = server.accept()
            with connection, connection.makefile("rb") as lines:
                request_lines.extend(iter(lines.readline, b"\r\n"))
                connection.sendall(answer or b"")

        serving = threading.Thread(target=serve, daemon=True)
        if answer is not None:
            serving.start()
        assert "${HEALTH_PORT:-2381}" in health_command()[-1]
        passes = is_healthy(port)
        if answer is not None:
            serving.join(10)
            assert request_lines == [b"GET /livez?startup=true HTTP/1.0\r\n"]
    assert passes is healthy


def test_container_agent_command_and_labels_parse() -> None:
    compose = yaml.safe_load((ROOT / "examples" / "containers.yml").read_text())
    words = compose["services"]["agent"]["command"]
    context = click.Context(cli, **cli.context_settings)
    agent = cli.get_command(context, words[0])
    assert isinstance(agent, click.Group)
    command = agent.get_command(click.Context(agent), words[1])
    assert command is not None
    params = command.make_context(words[1], list(words[2:]), parent=context).params
    assert params["network"] == compose["networks"]["default"]["name"]
    container = container_info(
        "web-1", compose["services"]["web"]["labels"], networks={"shop": "h"}
    )
    (web,), problems = services_of(read_container(container), Host(network="shop"))
    assert (web.service, web.port, problems) == ("web", 8000, [])


def test_sidecar_commands_parse() -> None:
    compose = yaml.safe_load((ROOT / "examples" / "sidecars.yml").read_text())["services"]
    context = click.Context(cli, **cli.context_settings)
    agent = cli.get_command(context, "agent")
    assert isinstance(agent, click.Group)
    run = agent.get_command(click.Context(agent), "run")
    assert run is not None
    for name in ("payment", "shop"):
        words = compose[f"{name}-sidecar"]["command"]
        params = run.make_context("run", list(words[2:]), parent=context).params
        assert (params["service"], params["transparent"], params["command"]) == (name, True, ())
        # The network outlives a sidecar that crashes, and the engine starts the sidecar again.
        sidecar = compose[f"{name}-sidecar"]
        assert compose[name]["network_mode"] == sidecar["network_mode"] == f"service:{name}-network"
        assert compose[f"{name}-network"]["entrypoint"] == ["sleep", "infinity"]
        assert sidecar["restart"] == "on-failure"
    flags = {
        each.removeprefix("--").partition("=")[0] for each in compose["registry"]["command"][1:]
    }
    assert flags <= {flag.name for flag in FLAGS}
