"""Tests that etcd's configuration files are accepted, with warnings for ignored settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.server.config import ServerConfig, build_config
from kvstore.server.settings import UsageError, read_settings


def load(directory: Path, text: str) -> ServerConfig:
    path = directory / "etcd.yaml"
    path.write_text(text)
    return build_config(read_settings([f"--config-file={path}"], {}))


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("listen-client-urls: http://127.0.0.1:2399", "advertising the default"),
        ("socket-options: {reuse-port: true}", "never shared"),
        ("enable-v2: true", "v2 API is not served"),
        ("experimental-enable-v2v3: /v2", "v2 API is not served"),
        ("logger: capnslog", "use log-format"),
        ("debug: true", "use log-level"),
        ("log-package-levels: etcdserver=DEBUG", "use log-level"),
        ("experimental-backend-bbolt-freelist-type: array", "LMDB"),
        ("client-transport-security: {skip-client-san-verification: true}", "never checked"),
        ("discovery-config: {client: {dial-timeout: 1}}", "discovery is not supported"),
    ],
)
def test_a_setting_without_effect_logs_a_warning(tmp_path: Path, text: str, warning: str) -> None:
    assert [warning in note for note in load(tmp_path, text).notes] == [True]


def test_other_spellings_and_zero_values_are_accepted(tmp_path: Path) -> None:
    config = load(
        tmp_path,
        "experimental-snapshot-catch-up-entries: 7\nlog-output: [stdout]\ndebug: false\n"
        "initial-cluster-state: ''\nauto-compaction-mode: ''\n",
    )
    assert (config.member.snapshot_catchup_entries, config.log.outputs) == (7, ("stdout",))
    assert (config.member.initial_cluster_state, config.notes) == ("new", ())


@pytest.mark.parametrize(
    "key",
    [
        "listen-client-urls",
        "listen-peer-urls",
        "advertise-client-urls",
        "initial-advertise-peer-urls",
    ],
)
def test_an_empty_url_string_means_the_default(tmp_path: Path, key: str) -> None:
    config, default = load(tmp_path, f"{key}: ''"), load(tmp_path, "")
    assert (config.member, config.client_urls) == (default.member, default.client_urls)


def test_discovery_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="list the members in --initial-cluster"):
        load(tmp_path, "discovery-config: {token: abc}")


CLIENT, PEER = "client-transport-security", "peer-transport-security"


@pytest.mark.parametrize(
    ("text", "hint", "corrected"),
    [
        (f"{CLIENT}: {{ca-file: a}}", "mean trusted-ca-file?", f"{CLIENT}: {{trusted-ca-file: a}}"),
        (
            f"{PEER}: {{ca-file: a, trusted-ca-file: a}}",
            "remove it, because trusted-ca-file is set",
            f"{PEER}: {{trusted-ca-file: a}}",
        ),
        (
            f"{PEER}: {{peer-client-cert-auth: true}}",
            "did you mean client-cert-auth?",
            f"{PEER}: {{client-cert-auth: true}}",
        ),
        (
            f"{PEER}: {{peer-ca-file: a}}",
            "mean trusted-ca-file?",
            f"{PEER}: {{trusted-ca-file: a}}",
        ),
        (f"{PEER}: {{cert_file: a}}", "did you mean cert-file?", f"{PEER}: {{cert-file: a}}"),
        (f"{CLIENT}: {{key: a}}", "did you mean key-file?", f"{CLIENT}: {{key-file: a}}"),
        (f"{CLIENT}: {{peer-cert-file: a}}", "to the top level, without", "peer-cert-file: a"),
        (f"{CLIENT}: {{tls-min-version: TLS1.3}}", "to the top level", "tls-min-version: TLS1.3"),
        (f"{PEER}: {{log_level: warn}}", "to the top level as log-level", "log-level: warn"),
        (f"{CLIENT}: {{{PEER}: {{key-file: a}}}}", "to the top level", f"{PEER}: {{key-file: a}}"),
        ("allowed-cn: a", f"into the section {CLIENT} or {PEER}", f"{PEER}: {{allowed-cn: a}}"),
        (f"{CLIENT}.cert-file: a", f"as cert-file below the line `{CLIENT}:`", "cert-file: a"),
        (f"{PEER}.ca-file: a", f"as ca-file below the line `{PEER}:`", "peer-trusted-ca-file: a"),
        ("reuse-port: true", "section socket-options", "socket-options: {reuse-port: true}"),
        ("peer-transport-securty: {key-file: a}", f"mean {PEER}?", f"{PEER}: {{key-file: a}}"),
        ("ca-file: a", "did you mean trusted-ca-file?", "trusted-ca-file: a"),
        ("peer-ca-file: a", "did you mean peer-trusted-ca-file?", "peer-trusted-ca-file: a"),
        ("hearbeat-interval: 50", "did you mean heartbeat-interval?", "heartbeat-interval: 50"),
        ("data_dir: a", "did you mean data-dir?", "data-dir: a"),
        ("dataDir: a", "did you mean data-dir?", "data-dir: a"),
        ("ETCD_NAME: a", "did you mean name?", "name: a"),
        ("--name: a", "did you mean name?", "name: a"),
        (
            "advertise-peer-urls: http://a:1",
            "did you mean initial-advertise-peer-urls?",
            "initial-advertise-peer-urls: http://a:1",
        ),
        ("etcd: {name: a}", "move the settings below it to the top level", "name: a"),
        ("cluster: {initial_cluster_token: a}", "below it", "initial-cluster-token: a"),
        (
            "initial-cluster: [a=http://a:1, b=http://b:1]",
            "as on the command line, such as 'default=http://localhost:2380'",
            "initial-cluster: a=http://a:1,b=http://b:1",
        ),
        ("backup-dir: a", "remove it, or correct its name (see `kvstore serve --help`)", ""),
        (f"{PEER}: {{enabled: true}}", "(this section has cert-file, key-file,", ""),
        ('#[Member]\nETCD_NAME="a"\nETCD_DATA_DIR="b"', "EnvironmentFile=", ""),
        ("[member]\nexport ETCD_NAME=a", "EnvironmentFile=", ""),
    ],
)
def test_the_hint_for_a_rejected_file_leads_to_an_accepted_one(
    tmp_path: Path, text: str, hint: str, corrected: str
) -> None:
    with pytest.raises(UsageError) as caught:
        load(tmp_path, text)
    assert hint in str(caught.value)
    (tmp_path / "corrected.yaml").write_text(corrected)
    settings = read_settings([f"--config-file={tmp_path}/corrected.yaml"], {})
    assert len(settings.from_file) == bool(corrected)


def test_all_unknown_keys_are_reported_together(tmp_path: Path) -> None:
    with pytest.raises(UsageError) as caught:
        load(tmp_path, f"data_dir: a\n{PEER}:\n  ca-file: b\n")
    assert str(caught.value).replace(f"{tmp_path}/", "").splitlines() == [
        "etcd.yaml:1: data_dir: unknown setting; did you mean data-dir?",
        f"etcd.yaml:3: {PEER}.ca-file: unknown setting; did you mean trusted-ca-file?",
    ]


@pytest.mark.parametrize(
    ("flag", "meant"),
    [("ca-file", "trusted-ca-file"), ("data_dir", "data-dir"), ("key", "key-file")],
)
def test_an_unknown_flag_gets_the_same_hints(flag: str, meant: str) -> None:
    with pytest.raises(UsageError, match=f"did you mean --{meant}"):
        read_settings([f"--{flag}=a"], {})
