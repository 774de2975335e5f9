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
