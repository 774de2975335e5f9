"""No setting is silently overridden or ignored."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli.local import local
from kvstore.cli.options import GLOBAL_OPTIONS
from kvstore.server.config import build_config
from kvstore.server.settings import UsageError, read_settings
from tests.support.builds import ROOT

SECRET = "hunter2"


@pytest.mark.parametrize(
    ("argv", "environ", "note"),
    [
        (["--name=b"], {"ETCD_NAME": "a"}, "--name overrides ETCD_NAME"),
        (["--name=b"], {"KVSTORE_NAME": "a"}, "--name overrides KVSTORE_NAME"),
        ([], {"KVSTORE_NAME": "b", "ETCD_NAME": "a"}, "KVSTORE_NAME overrides ETCD_NAME"),
        (["--name=a", "--name=b"], {}, "--name overrides its earlier value"),
        (["--name=b", "--name=b"], {"KVSTORE_NAME": "b", "ETCD_NAME": "b"}, None),
    ],
)
def test_an_overridden_value_is_a_warning(argv, environ, note) -> None:
    settings = read_settings(argv, environ)
    assert settings.text("name") == "b"
    assert settings.notes == ((note,) if note else ())


def test_a_feature_gate_that_overrides_its_flag_is_a_warning() -> None:
    argv = ["--experimental-initial-corrupt-check", "--feature-gates=InitialCorruptCheck=false"]
    (note,) = build_config(read_settings(argv, {})).notes
    assert note.endswith("in --feature-gates overrides --experimental-initial-corrupt-check")


@pytest.mark.parametrize("name", ["ETCD_ON_K8S", "KVSTORE_COLOR", "ETCD_PORT", "ETCD_PASSWORD"])
def test_an_unknown_variable_is_named_without_its_value(name: str) -> None:
    (note,) = read_settings([], {name: SECRET}).notes
    assert note.startswith(f"{name} is not a server setting") and SECRET not in note


@pytest.mark.parametrize("service", ["ETCD", "KVSTORE", "KVSTORE_CLIENT", "ETCD_CFG_1"])
def test_service_links_of_kubernetes_are_no_warning(service: str) -> None:
    links = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "2379",
        "SERVICE_PORT_CLIENT_HTTP": "2381",
        "PORT": "tcp://[fd00::1]:2379",
        "PORT_53_UDP": "udp://10.0.0.1:53",
        "PORT_2379_TCP_ADDR": "10.0.0.1",
        "PORT_2379_TCP_PORT": "2379",
        "PORT_2379_TCP_PROTO": "tcp",
    }
    assert not read_settings([], {f"{service}_{name}": links[name] for name in links}).notes


def test_variables_of_clients_are_no_warning() -> None:
    names = [name for option in GLOBAL_OPTIONS for name in option.envvar or ()]
    assert "KVSTORE_ENDPOINTS" in names
    assert not read_settings([], dict.fromkeys([*names, "KVSTORE_INSTANCE_ID"], "1")).notes


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("ALLOW_NONE_AUTHENTICATION", "no", "Set ETCD_ROOT_PASSWORD"),
        ("ETCD_START_FROM_SNAPSHOT", "yes", "snapshot restore"),
        ("ETCD_DISASTER_RECOVERY", "yes", "snapshot restore"),
        ("ETCD_CONF_FILE", SECRET, "ETCD_CONFIG_FILE"),
        ("ETCD_DATA_DIR_FILE", SECRET, "in ETCD_DATA_DIR instead"),
        ("ETCD_CFG_CLIENT_CERT_AUTH", SECRET, "without CFG_"),
        ("ETCD_PEER_CA_FILE", SECRET, "ETCD_PEER_CLIENT_CERT_AUTH"),
    ],
)
def test_a_variable_that_protects_data_stops_the_start(name: str, value: str, remedy: str) -> None:
    with pytest.raises(UsageError, match=f"{name} is not supported.*{remedy}") as error:
        read_settings([], {name: value})
    assert SECRET not in str(error.value)


def test_a_root_password_is_never_shown() -> None:
    environ = {"ETCD_ROOT_PASSWORD": SECRET, "ALLOW_NONE_AUTHENTICATION": "no"}
    settings = read_settings([], environ)
    assert settings.root_password == SECRET and not settings.notes
    assert SECRET not in repr(settings)
    settings = read_settings([], {**environ, "KVSTORE_ROOT_PASSWORD": "other"})
    assert settings.root_password == "other"
    assert settings.notes == ("KVSTORE_ROOT_PASSWORD overrides ETCD_ROOT_PASSWORD",)
    settings = read_settings(["--root-password-file=f"], environ)
    assert settings.notes == ("--root-password-file overrides ETCD_ROOT_PASSWORD",)


def test_variables_that_ask_for_nothing_do_not_stop_the_start() -> None:
    environ = {
        "ETCD_ROOT_PASSWORD": "",
        "ALLOW_NONE_AUTHENTICATION": "yes",
        "ETCD_DISASTER_RECOVERY": "no",
    }
    (note,) = read_settings([], environ).notes
    assert note.startswith("ETCD_DISASTER_RECOVERY is not a server setting")


def test_a_local_cluster_names_the_variables_that_it_ignores(tmp_path: Path) -> None:
    arguments = ["--nodes=0", f"--data={tmp_path}"]  # fails before any member starts
    environ = {"KVSTORE_DATA_DIR": SECRET, "ETCD_COLOR": SECRET, "KVSTORE_ENDPOINTS": SECRET}
    output = CliRunner().invoke(local, arguments, env=environ).output
    ignored = set(re.findall(r"(\w+) has no effect", output))
    assert ignored & environ.keys() == {"KVSTORE_DATA_DIR", "ETCD_COLOR"} and SECRET not in output
    result = CliRunner().invoke(local, arguments, env={"ETCD_ROOT_PASSWORD": SECRET})
    assert result.exit_code == 2 and "ETCD_ROOT_PASSWORD is not supported" in result.output


def data_dir_in_image(volume: Path, **environ: str) -> Path:
    """Returns the data directory of the image's default command."""
    dockerfile = (ROOT / "Dockerfile").read_text().replace("/var/lib/kvstore", str(volume))
    assert not re.search(r"(?m)^ENV .*(KVSTORE|ETCD)_", dockerfile)
    (command,) = re.findall(r"(?m)^CMD (.*)", dockerfile)
    config = build_config(read_settings(json.loads(command)[1:], environ))
    assert not config.notes
    return config.member.data_dir


def test_the_image_honors_every_source_of_the_data_directory(tmp_path: Path) -> None:
    own, file = tmp_path / "own", tmp_path / "etcd.yaml"
    file.write_text(f"data-dir: {own}\n")
    assert data_dir_in_image(tmp_path) == tmp_path / "data"
    assert data_dir_in_image(tmp_path, ETCD_DATA_DIR=str(own)) == own
    assert data_dir_in_image(tmp_path, KVSTORE_DATA_DIR=str(own)) == own
    assert data_dir_in_image(tmp_path, ETCD_CONFIG_FILE=str(file)) == own


def test_the_image_does_not_abandon_the_data_in_its_volume(tmp_path: Path) -> None:
    own = tmp_path / "own"
    (tmp_path / "data/member").mkdir(parents=True)
    with pytest.raises(UsageError, match=r"ETCD_DATA_DIR is .* has no data"):
        data_dir_in_image(tmp_path, ETCD_DATA_DIR=str(own))
    (own / "member").mkdir(parents=True)
    assert data_dir_in_image(tmp_path, ETCD_DATA_DIR=str(own)) == own


def test_the_image_does_not_leave_a_volume_for_bitnami_unused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.server.config.BITNAMI_VOLUME", str(tmp_path))
    with pytest.raises(UsageError, match="set ETCD_DATA_DIR"):
        data_dir_in_image(tmp_path / "image")
    assert data_dir_in_image(tmp_path / "image", ETCD_DATA_DIR=str(tmp_path)) == tmp_path
