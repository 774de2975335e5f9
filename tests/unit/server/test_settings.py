"""Tests for reading settings from flags, the environment and YAML, and for their precedence."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.base.parsing.go_values import (
    BadValueError,
    format_duration,
    parse_bool,
    parse_duration,
)
from kvstore.server.config import build_config
from kvstore.server.settings import Settings, UsageError, read_settings


def error_message(argv: list[str], environ: dict[str, str] | None = None) -> str:
    with pytest.raises(UsageError) as caught:
        read_settings(argv, environ or {})
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("5s", 5.0),
        ("1h30m", 5400.0),
        ("100ms", 0.1),
        ("1.5s", 1.5),
        (".5s", 0.5),
        ("2us", 2e-6),
        ("2µs", 2e-6),
        ("7ns", 7e-9),
        ("0", 0.0),
        ("-2m", -120.0),
    ],
)
def test_durations_use_go_syntax(text: str, seconds: float) -> None:
    assert parse_duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "5", "s", "5 s", "1h30", "5d", "--5s", "1e3s", "."])
def test_invalid_durations_are_rejected(text: str) -> None:
    with pytest.raises(BadValueError):
        parse_duration(text)


def test_durations_are_formatted_compactly() -> None:
    written = [format_duration(s) for s in (0.1, 5, 600, 7200, 0, 90)]
    assert written == ["100ms", "5s", "10m", "2h", "0s", "90s"]


def test_booleans_use_go_syntax() -> None:
    assert parse_bool("T") is True
    assert parse_bool("0") is False
    with pytest.raises(BadValueError):
        parse_bool("yes")


@pytest.mark.parametrize(
    "argv",
    [
        ["--name=a", "--heartbeat-interval", "50", "--pre-vote=false"],
        ["-name", "a", "-heartbeat-interval=50", "-pre-vote=F"],
    ],
)
def test_all_flag_syntaxes_are_accepted(argv: list[str]) -> None:
    settings = read_settings(argv, {})
    assert settings.text("name") == "a"
    assert settings.int("heartbeat-interval") == 50
    assert settings.flag("pre-vote") is False
    assert settings.explicit == {
        "name": "--name",
        "heartbeat-interval": "--heartbeat-interval",
        "pre-vote": "--pre-vote",
    }


def test_boolean_flag_is_true_without_a_value_and_consumes_no_argument() -> None:
    assert read_settings(["--unsafe-no-fsync", "--name=x"], {}).flag("unsafe-no-fsync") is True
    assert "--pre-vote=false" in error_message(["--pre-vote", "false"])


def test_last_occurrence_of_a_flag_wins() -> None:
    assert read_settings(["--name=a", "--name=b"], {}).text("name") == "b"


def test_alias_sets_the_same_flag() -> None:
    settings = read_settings(["--experimental-watch-progress-notify-interval=3s"], {})
    assert settings.seconds("watch-progress-notify-interval") == 3.0
    assert settings.origin("watch-progress-notify-interval") == (
        "--experimental-watch-progress-notify-interval"
    )


def test_unknown_flag_is_rejected_with_a_suggestion() -> None:
    assert "did you mean --election-timeout?" in error_message(["--electon-timeout=5"])
    assert "kvstore serve --help" in error_message(["--zzzzzz"])


def test_missing_and_invalid_values_are_rejected() -> None:
    assert error_message(["--name"]) == "--name requires a value (text)"
    assert error_message(["--heartbeat-interval=ten"]).startswith("--heartbeat-interval: 'ten'")
    assert error_message([], {"KVSTORE_PRE_VOTE": "yes"}).startswith("KVSTORE_PRE_VOTE: ")
    assert "unexpected argument" in error_message(["infra0"])


def test_flag_overrides_its_variable_and_empty_variables_are_ignored() -> None:
    environ = {"KVSTORE_NAME": "env", "KVSTORE_DATA_DIR": "/env", "KVSTORE_WAL_DIR": ""}
    settings = read_settings(["--name=flag"], environ)
    assert settings.text("name") == "flag"
    assert settings.text("data-dir") == "/env"
    assert settings.origin("data-dir") == "KVSTORE_DATA_DIR"
    assert "wal-dir" not in settings.explicit


def test_kvstore_variables_override_etcd_variables() -> None:
    environ = {"ETCD_NAME": "theirs", "ETCD_DATA_DIR": "/etcd", "KVSTORE_DATA_DIR": "/ours"}
    settings = read_settings([], environ)
    assert (settings.text("name"), settings.text("data-dir")) == ("theirs", "/ours")
    assert settings.origin("name") == "ETCD_NAME"
    assert read_settings(["--name=flag"], environ).text("name") == "flag"
    others = {"ETCD_VERSION": "3.5.1", "ETCD_PORT": "tcp://10.0.0.1:2379", "ETCDCTL_API": "3"}
    assert read_settings([], others).notes == ()


def test_unsupported_variable_is_named_in_the_error() -> None:
    message = error_message([], {"ETCD_PROXY": "on"})
    assert message.startswith("ETCD_PROXY is not supported: ")


def test_a_mistyped_variable_gets_a_suggestion() -> None:
    settings = read_settings([], {"KVSTORE_ELECTON_TIMEOUT": "5", "KVSTORE_REQUIRE_ALL": "1"})
    assert settings.notes == (
        (
            "KVSTORE_ELECTON_TIMEOUT is not a server setting and has no effect; "
            "did you mean KVSTORE_ELECTION_TIMEOUT?"
        ),
    )


def from_file(tmp_path: Path, text: str, argv: list[str] | None = None) -> Settings:
    path = tmp_path / "node.yaml"
    path.write_text(text)
    return read_settings([f"--config-file={path}", *(argv or [])], {})


def test_file_overrides_flags_with_a_warning(tmp_path: Path) -> None:
    settings = from_file(tmp_path, "name: file\n", ["--name=flag", "--data-dir=/flag"])
    assert settings.text("name") == "file"
    assert settings.text("data-dir") == "/flag"
    assert settings.notes == (f"{tmp_path}/node.yaml:1: name overrides --name",)


def test_file_accepts_etcd_syntax(tmp_path: Path) -> None:
    settings = from_file(
        tmp_path,
        """
name: 'infra0'
data-dir:
heartbeat-interval: 50
listen-client-urls: http://127.0.0.1:1,http://127.0.0.1:2
log-outputs: [stdout, /tmp/x.log]
strict-reconfig-check: false
grpc-keepalive-min-time: 3000000000
watch-progress-notify-interval: 20s
auto-compaction-retention: "1"
proxy: off
max-wals: 5
feature-gates: {CompactHashCheck: true}
client-transport-security:
  cert-file:
  client-cert-auth: false
peer-transport-security:
""",
    )
    assert settings.text("name") == "infra0"
    assert settings.text("data-dir") == "${name}.etcd"
    assert settings.list("listen-client-urls") == ("http://127.0.0.1:1", "http://127.0.0.1:2")
    assert settings.list("log-outputs") == ("stdout", "/tmp/x.log")
    assert settings.flag("strict-reconfig-check") is False
    assert settings.seconds("grpc-keepalive-min-time") == 3.0
    assert settings.seconds("watch-progress-notify-interval") == 20.0
    assert settings.text("auto-compaction-retention") == "1"
    assert settings.list("feature-gates") == ("CompactHashCheck=true",)
    assert settings.notes == ()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("nmae: x", "node.yaml:1: nmae: unknown setting; did you mean name?"),
        ("client-transport-security: {client-cert-auth: maybe}", "client-cert-auth"),
        (
            "client-transport-security: {cert: x}",
            "node.yaml:1: client-transport-security.cert: unknown setting",
        ),
        ("client-transport-security: 5", "expected a mapping"),
        ("- a\n- b", "expected a mapping"),
        ("name: [a, b", "node.yaml:1: invalid YAML"),
        ("name: {a: b}", "expected a single value"),
        ("config-file: x", "only valid on the command line"),
        ("heartbeat-interval: soon", "'soon' is not an integer"),
        ("name: !!python/object/apply:os.system [true]", "expected a single value"),
        ("name: !!python/name:os.system x", "expected a string"),
        ("name: a\nname: b", "node.yaml:2: duplicate key name"),
        (
            "trusted-ca-file: a\nclient-transport-security: {trusted-ca-file: b}",
            "node.yaml:1: trusted-ca-file, which also sets --trusted-ca-file",
        ),
        ("peer-transport-security: {auto-tls: false, auto-tls: false}", "duplicate key auto-tls"),
        ("heartbeat-interval: 0100", "0100 could be decimal or octal"),
        ("heartbeat-interval: 1:40", "expected an integer"),
        ("name: caf\0", "line 1 has a NUL byte"),
        ("name: caf\1", "invalid YAML"),
    ],
)
def test_invalid_file_is_rejected(tmp_path: Path, text: str, said: str) -> None:
    with pytest.raises(UsageError) as caught:
        from_file(tmp_path, text)
    assert said in str(caught.value)


@pytest.mark.parametrize("text", ["1.10", "007", "12:30:45", "on", "1e3", "0x1F", "2026-01-02"])
def test_strings_are_read_literally(tmp_path: Path, text: str) -> None:
    assert from_file(tmp_path, f"name: {text}").text("name") == text


def test_numbers_and_booleans_use_yaml_syntax(tmp_path: Path) -> None:
    text = "heartbeat-interval: 1_00\nelection-timeout: 0x3E8\npre-vote: off\n"
    settings = from_file(tmp_path, text)
    assert (settings.int("heartbeat-interval"), settings.int("election-timeout")) == (100, 1000)
    assert settings.flag("pre-vote") is False


ETCDS_SAMPLE = """
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "1"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
listen-curve-preferences: [
  X25519MLKEM768,
  X25519
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
"""
"""All settings of etcd's sample configuration file."""


def test_all_settings_of_etcds_sample_file_are_accepted(tmp_path: Path) -> None:
    settings = from_file(tmp_path, ETCDS_SAMPLE)
    config = build_config(settings)
    assert config.member.name == "default"
    assert settings.text("log-level") == "debug"
    assert settings.flag("strict-reconfig-check") is False
    assert any("tls-max-version has no effect" in note for note in config.notes)


def test_missing_or_oversized_file_is_rejected(tmp_path: Path) -> None:
    assert "No such file" in error_message(["--config-file=/nonexistent/x.yaml"])
    with pytest.raises(UsageError, match="larger than 1048576 bytes"):
        from_file(tmp_path, "#" * (1024 * 1024 + 1))


def test_an_empty_file_sets_nothing(tmp_path: Path) -> None:
    assert set(from_file(tmp_path, "").explicit) == {"config-file"}
