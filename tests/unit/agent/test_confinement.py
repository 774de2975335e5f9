"""Tests for --run-as, --drop-credentials and the port settings."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

from kvstore.agent.accounts import find_account
from kvstore.agent.config import Account, AgentConfig, ConfigError, OpenPort, check_commands
from kvstore.agent.confinement import ConfinedProber, run_as_prefix
from kvstore.agent.environment import credential_variables, drop_credentials
from kvstore.cli.options import GLOBAL_OPTIONS
from kvstore.model.checks.probes import Prober, Target
from kvstore.model.checks.spec import Check, CommandProbe, Probe, TtlProbe
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict
from tests.support.agent_config import parse_config
from tests.support.tools import require

SHOP = Account("shop", 64001, 64002, (64002, 64003), "/srv/shop")
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")


def config_of(service: str, top: str = "") -> AgentConfig:
    text = f"{top}\nservices: [{{service: shop, port: 80, {service}}}]"
    config = parse_config(text)
    check_commands(config)
    return config


def checked(probe: Probe, account: Account) -> ProbeResult:
    prober = ConfinedProber(Prober(), account)
    return asyncio.run(prober.probe(Check(probe, timeout_s=60.0), Target("127.0.0.1", 80)))


def test_accounts_are_found_by_name_or_id() -> None:
    root = find_account("root")
    assert (root.uid, root.gid, root) == (0, 0, find_account("0:root"))
    assert find_account("root:64002").gid == 64002
    assert find_account("64001:64002") == Account("64001", 64001, 64002, (), "/")


def test_every_login_flag_has_its_variables_removed() -> None:
    login = {"user", "password", "token", "auth_jwt_token", "cert", "key"}
    variables = {name: each.name for each in GLOBAL_OPTIONS for name in each.envvar or ()}
    assert credential_variables(variables) == sorted(k for k in variables if variables[k] in login)
    secret = ["KVSTORE_SECRETS_KEY_FILE", "KVSTORE_SOURCE_TOKEN", "KVSTORE_SOURCE_USER"]
    harmless = ["KVSTORE_LOCK_TOKEN", "KVSTORE_LOCK_KEY", "ETCDCTL_WATCH_KEY", "SHOP_TOKEN"]
    assert credential_variables(dict.fromkeys(secret + harmless, "x")) == secret


def test_dropped_credentials_reach_no_child_process(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("KVSTORE_TOKEN", "ETCDCTL_USER", "SUDO_COMMAND"):
        monkeypatch.setenv(name, "hunter2")
    monkeypatch.setenv("KVSTORE_ENDPOINTS", "n1:2379")
    drop_credentials()
    output = subprocess.check_output(["env"], text=True)
    assert "hunter2" not in output
    assert "KVSTORE_ENDPOINTS=n1:2379" in output


@as_root
def test_command_checks_run_as_the_user() -> None:
    script = "echo $(id -u) $(id -G) $HOME $USER $LOGNAME"
    output = checked(CommandProbe(("sh", "-c", script)), SHOP).output
    assert output.strip() == "64001 64002 64003 /srv/shop shop shop"


@as_root
def test_capabilities_of_the_agent_are_not_passed_on() -> None:
    require("setpriv")
    agent = ("setpriv", "--securebits=+no_setuid_fixup", "--inh-caps=+kill", "--ambient-caps=+kill")
    command = ("grep", "-E", "^Cap(Inh|Prm|Eff|Amb)", "/proc/self/status")
    output = subprocess.check_output([*agent, *run_as_prefix(SHOP), *command])
    assert [int(each, 16) for each in output.split()[1::2]] == [0] * 4


def test_a_ttl_check_discloses_no_file_of_another_user(tmp_path: Path) -> None:
    key, link, fifo = tmp_path / "key.pem", tmp_path / "alive", tmp_path / "fifo"
    key.write_text("private key")
    link.symlink_to(key)
    os.mkfifo(fifo)
    owner = SHOP._replace(uid=os.geteuid())
    assert checked(TtlProbe(str(link), 3600.0), owner).verdict is ProbeVerdict.PASSING
    for path, account in ((link, SHOP), (fifo, owner)):
        problem = f"cannot read {path}: it must be a regular file that shop owns"
        assert checked(TtlProbe(str(path), 3600.0), account) == ProbeResult(
            ProbeVerdict.CRITICAL, problem
        )


def test_credentials_are_dropped_unless_the_file_keeps_them() -> None:
    assert config_of("command: [a]").drop_credentials
    assert not config_of("command: [a], run_as: root", "drop_credentials: false").drop_credentials


def test_a_services_user_overrides_the_default() -> None:
    config = config_of('command: [./shop], run_as: "64001:1"', 'run_as: "64002:1"')
    assert config.account_of(config.services[0]) == find_account("64001:1")


def test_ports_in_the_file() -> None:
    (shop,) = config_of("mesh: {transparent: true, exclude_inbound_ports: [9090, 80/udp]}").services
    assert shop.mesh and shop.mesh.exclude_inbound_ports == (OpenPort(9090), OpenPort(80, "udp"))
    for text, ports in (("[]", ()), ("[none]", ()), ("[5432, 6379]", (5432, 6379))):
        config = config_of(
            f"mesh: {{transparent: true, host_ports: {text}}}", "command: [a]\nrun_as: root"
        )
        assert config.services[0].mesh and config.services[0].mesh.host_ports == ports


@pytest.mark.parametrize(
    ("service", "top", "message"),
    [
        ("command: [a], run_as: no-such-user", "", "user 'no-such-user' does not exist"),
        ("command: [a], run_as: 'root:no-such'", "", "group 'no-such' does not exist"),
        ("command: [a], run_as: 64001", "", "use 64001:GID"),
        ("command: [a], run_as: '4294967295:1'", "", "out of range"),
        ("command: [a], run_as: ''", "", "invalid user"),
        ("command: [a], mesh: {transparent: true}", "", "--transparent requires --run-as"),
        ("mesh: {transparent: true}", "command: [a]", "--transparent requires --run-as"),
        ("run_as: root", "command: [a]", "set run_as at the top"),
        ("", "run_as: root", "--run-as requires a COMMAND"),
        ("mesh: {host_ports: []}", "command: [a]", "--host-ports requires --transparent"),
        ("mesh: {transparent: true, host_ports: []}", "", "--host-ports requires"),
        ("mesh: {host_ports: [none, 80]}", "", "invalid port 'none'"),
        ("mesh: {exclude_inbound_ports: [9/sctp]}", "", "invalid port '9/sctp'"),
        ("mesh: {exclude_inbound_ports: [9]}", "", "requires --transparent without"),
        ("mesh: {transparent: true, exclude_inbound_ports: [9]}", "command: [a]", "without a COMM"),
        ("mesh: {transparent: true, exclude_inbound_ports: [80]}", "", "cannot exclude port 80"),
    ],
)
def test_settings_that_cannot_apply_are_rejected(service: str, top: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        config_of(service, top)
