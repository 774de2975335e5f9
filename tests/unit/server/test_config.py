"""Tests for validating settings: etcd's rules and the error messages."""

from __future__ import annotations

import logging
import re
from pathlib import Path

import pytest

from kvstore.extensions.consul.component import build_consul_settings
from kvstore.extensions.mesh.component import build_identity_config
from kvstore.server.config import ServerConfig, build_config
from kvstore.server.settings import UsageError, read_settings


def config(*argv: str) -> ServerConfig:
    return build_config(read_settings(argv, {}))


def error_message(*argv: str) -> str:
    with pytest.raises(UsageError) as caught:
        config(*argv)
    return str(caught.value)


def test_defaults_match_etcd() -> None:
    made = config()
    node = made.member
    assert (node.name, node.data_dir) == ("default", Path("default.etcd"))
    assert node.initial_cluster == {}
    assert (node.heartbeat_ms, node.election_ms) == (100, 1000)
    assert node.quota_bytes == 2 * 1024**3
    assert node.compact_hash_check_s == 60.0  # unlike in etcd, the check is enabled
    assert node.compaction_sleep_ms == 10.0
    assert [url.text for url in made.client_urls] == ["http://localhost:2379"]
    assert [url.text for url in made.http_urls] == ["http://localhost:2381"]
    assert made.metrics_urls == ()
    assert (made.log.level, made.log.format, made.log.outputs) == (
        logging.INFO,
        "json",
        ("stderr",),
    )
    assert made.notes == ()


def test_localhost_expands_to_the_available_loopback_addresses() -> None:
    addresses = config().client_urls[0].addresses()
    assert addresses[0] == ("127.0.0.1", 2379)
    assert addresses[1:] in ((), (("::1", 2379),))


def test_full_member_configuration_is_parsed() -> None:
    cluster = "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,b=http://10.0.1.2:2380"
    made = config(
        "--name=b",
        "--listen-peer-urls=http://0.0.0.0:2380",
        "--initial-advertise-peer-urls=http://10.0.1.2:2380,http://10.0.0.2:2380",
        "--listen-client-urls=http://[::]:12379,http://127.0.0.1:2379",
        "--advertise-client-urls=http://infra-b.example:12379",
        f"--initial-cluster={cluster}",
        "--initial-cluster-state=existing",
        "--quota-backend-bytes=-1",
        "--auto-compaction-retention=90m",
        "--feature-gates=CompactHashCheck=true",
        "--listen-metrics-urls=http://127.0.0.1:9100",
    )
    assert made.member.initial_cluster == {
        "a": ("http://10.0.0.1:2380",),
        "b": ("http://10.0.0.2:2380", "http://10.0.1.2:2380"),
    }
    assert made.member.quota_bytes == -1
    assert made.member.auto_compaction_retention == 5400.0
    assert made.member.compact_hash_check_s == 60.0
    assert [url.text for url in made.http_urls] == [
        "http://localhost:12381",
        "http://127.0.0.1:2381",
    ]
    assert made.client_urls[0].addresses() == (("::", 12379),)


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (["--election-timeout=400"], "less than 5 heartbeats"),
        (["--election-timeout=50001"], "the maximum is 50000"),
        (["--heartbeat-interval=0"], "at least 1"),
        (["--listen-client-urls=http://127.0.0.1:2379"], "without --advertise-client-urls"),
        (["--listen-peer-urls=http://example.com:2380"], "requires an IP address"),
        (["--listen-peer-urls=https://127.0.0.1:2380"], "set --peer-cert-file"),
        (["--listen-peer-urls=127.0.0.1:2380"], "must start with http://"),
        (["--listen-peer-urls=http://127.0.0.1"], "has no port"),
        (["--listen-peer-urls=http://127.0.0.1:99999"], "from 0 to 65535"),
        (["--listen-peer-urls=http://127.0.0.1:2380/"], "must not have a path"),
        (["--listen-peer-urls=http://:2380"], "has no host"),
        (["--listen-peer-urls=http://127.0.0.1:1,http://127.0.0.1:1"], "twice"),
        (["--listen-peer-urls="], "at least one URL"),
        (["--listen-metrics-urls=http://localhost:2379"], "both use"),
        (["--listen-dns=localhost:2379"], "--listen-dns and --listen-client-urls both use"),
        (["--initial-advertise-peer-urls="], "at least one URL"),
        (["--initial-cluster=a=http://h:1"], "no member named 'default'"),
        (["--initial-cluster=default=http://h:1"], "is http://localhost:2380"),
        (["--initial-cluster=default"], "is not name=url"),
        (["--initial-cluster=a=http://h:1,b=http://h:1"], "twice (for a and b)"),
        (["--initial-cluster-state=old"], "must be new or existing"),
        (["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"], "revisions"),
        (["--auto-compaction-quota-percent=91"], "at most 90"),
        (["--auto-compaction-quota-percent=50", "--quota-backend-bytes=-1"], "requires a quota"),
        (["--auto-compaction-retention=soon"], "not a duration"),
        (["--auto-compaction-retention=-1"], "must not be negative"),
        (["--feature-gates=Nope=true"], "unknown feature gate"),
        (["--feature-gates=CompactHashChek=true"], "did you mean CompactHashCheck?"),
        (["--feature-gates=SetMemberLocalAddr=true"], "is not supported"),
        (["--feature-gates=CompactHashCheck"], "requires =true"),
        (["--log-level=loud"], "debug or info"),
        (["--logger=capnslog"], "must be zap"),
        (["--log-outputs="], "at least one output"),
        (["--enable-log-rotation"], "exactly one file"),
        (["--metrics=all"], "basic or extensive"),
        (["--name="], "must not be empty"),
        (["--name=a=b"], "separators"),
        (["--listen-peer-urls=unixs:///run/peer.sock"], "set --peer-cert-file"),
        (["--data-dir="], "must not be empty"),
        (["--snapshot-count=-1"], "at least 0"),
        (["--max-txn-ops=0"], "at least 1"),
        (["--max-client-memory-bytes=1000"], "at least 50331648"),
        (["--max-client-memory-bytes=60000000", "--max-request-bytes=2000000"], "least 64000000"),
        (["--max-request-bytes=33554433"], "the maximum is 33554432"),
        (["--compaction-sleep-interval=-1s"], "at least 0s"),
    ],
)
def test_invalid_settings_are_rejected(argv: list[str], said: str) -> None:
    assert said in error_message(*argv)


CLIENTS = ("--listen-client-urls=http://127.0.0.1:2379", "--advertise-client-urls=http://h:1")


@pytest.mark.parametrize(
    ("argv", "why"),
    [
        # kubeadm's default.
        (
            ["--listen-metrics-urls=http://127.0.0.1:2381"],
            "port 2381 is used by --listen-metrics-urls",
        ),
        (
            ["--listen-metrics-urls=http://0.0.0.0:2381"],
            "port 2381 is used by --listen-metrics-urls",
        ),
        (["--listen-peer-urls=http://localhost:2381"], "port 2381 is used by --listen-peer-urls"),
        (["--listen-dns=127.0.0.1:2381"], "port 2381 is used by --listen-dns"),
        (["--listen-consul=127.0.0.1:2381"], "port 2381 is used by --listen-consul"),
        (["--listen-client-urls=http://127.0.0.1:65534"], "port 65536 is out of range"),
        # Other members on the same host.
        (["--initial-cluster=default=http://localhost:2380,b=http://localhost:2382"], "member b"),
        (["--initial-cluster=default=http://localhost:2380,b=http://localhost:2381"], "member b"),
    ],
)
def test_conflicting_default_http_port_is_skipped(argv: list[str], why: str) -> None:
    made = config(*CLIENTS, *argv)
    assert (made.http_urls, made.http_on_client_urls) == ((), True)
    (note,) = (each for each in made.notes if "overrides its earlier value" not in each)
    assert note.startswith("HTTP is served on http://127.0.0.1:")
    assert why in note


@pytest.mark.parametrize(
    "argv",
    [
        ["--listen-metrics-urls=http://127.0.0.2:2381"],
        ["--initial-cluster=default=http://localhost:2380,b=http://10.0.0.2:2382"],
        ["--initial-cluster=default=http://localhost:2380,b=http://localhost:22380"],
        # A proxy listens on these ports and forwards to the members.
        [
            "--initial-advertise-peer-urls=http://gate:30001",
            "--initial-cluster=default=http://gate:30001,b=http://gate:30002,c=http://gate:30003",
        ],
    ],
)
def test_default_http_port_is_used_without_a_conflict(argv: list[str]) -> None:
    made = config(*CLIENTS, *argv)
    assert ([url.text for url in made.http_urls], made.notes) == (["http://127.0.0.1:2381"], ())


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["10.0.0.1"], []),
        (["[2001:db8::1]"], []),
        (["10.0.0.1", "127.0.0.2"], ["127.0.0.2"]),
        (["0.0.0.0"], ["127.0.0.1"]),
        (["[::0]"], ["localhost"]),
    ],
)
def test_default_http_port_is_open_only_on_loopback(hosts: list[str], expected: list[str]) -> None:
    urls = ",".join(f"http://{host}:2379" for host in hosts)
    made = config(f"--listen-client-urls={urls}", "--advertise-client-urls=http://a:2379")
    assert [url.text for url in made.http_urls] == [f"http://{host}:2381" for host in expected]
    assert (made.http_on_client_urls, made.notes) == (True, ())


def test_empty_list_items_and_port_zero_are_accepted() -> None:
    made = config("--initial-cluster=,default=http://localhost:2380,,b=http://h:1,")
    assert made.member.initial_cluster == {
        "default": ("http://localhost:2380",),
        "b": ("http://h:1",),
    }
    assert "'' is not name=url" in error_message("--initial-cluster=,")
    made = config("--advertise-client-urls=http://a:0", "--initial-advertise-peer-urls=http://a:0")
    assert made.member.advertise_client_urls == ("http://a:0",)
    assert [note.count("has port 0") for note in made.notes] == [1, 1]


def test_initial_cluster_need_not_match_an_existing_member(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    made = config(f"--data-dir={tmp_path}", "--initial-cluster=other=http://h:1")
    assert made.member.initial_cluster == {"other": ("http://h:1",)}
    assert config(f"--data-dir={tmp_path}", "--initial-cluster=").member.initial_cluster == {}
    assert "is not name=url" in error_message(f"--data-dir={tmp_path}/new", "--initial-cluster=")


def test_default_data_dir_includes_the_name() -> None:
    assert config("--name=infra7").member.data_dir == Path("infra7.etcd")


def test_retention_without_a_unit_means_hours_or_revisions() -> None:
    assert config("--auto-compaction-retention=2").member.auto_compaction_retention == 7200.0
    revisions = config("--auto-compaction-mode=revision", "--auto-compaction-retention=1000")
    assert revisions.member.auto_compaction_retention == 1000.0


@pytest.mark.parametrize(("text", "seconds"), [("0s", 600.0), ("50ms", 0.1), ("5s", 5.0)])
def test_progress_interval_matches_etcd(text: str, seconds: float) -> None:
    made = config(f"--experimental-watch-progress-notify-interval={text}")
    assert made.member.watch_progress_interval_s == seconds


def test_zero_selects_the_default_as_in_etcd() -> None:
    made = config("--snapshot-count=0", "--compaction-batch-limit=0", "--max-concurrent-streams=0")
    assert (made.member.snapshot_count, made.member.compaction_batch_limit) == (10_000, 1000)
    assert made.grpc.max_concurrent_streams == 2**32 - 1


def test_feature_gates_override_legacy_flags() -> None:
    old = ["--experimental-compact-hash-check-enabled", "--compact-hash-check-time=5s"]
    assert config(*old).member.compact_hash_check_s == 5.0
    both = config(*old, "--feature-gates=CompactHashCheck=false")
    assert both.member.compact_hash_check_s == 0.0
    assert config("--corrupt-check-time=3m").member.corrupt_check_s == 180.0


def test_risky_and_ignored_settings_log_warnings() -> None:
    made = config(
        "--unsafe-no-fsync",
        "--quota-backend-bytes=9000000000",
        "--max-request-bytes=20000000",
        "--feature-gates=FastLeaseKeepAlive=false",
        "--max-wals=9",
    )
    assert len(made.notes) == 5


def test_log_rotation_config_is_validated(tmp_path: Path) -> None:
    made = config(
        f"--log-outputs=stderr,{tmp_path}/kv.log",
        "--enable-log-rotation",
        '--log-rotation-config-json={"maxsize": 1, "maxage": 2, "maxbackups": 3}',
    )
    rotation = made.log.rotation
    assert rotation is not None
    assert (rotation.max_bytes, rotation.max_age_s, rotation.max_backups) == (1048576, 172800.0, 3)
    for wrong in ("{", "[]", '{"max": 1}', '{"maxsize": -1}', '{"compress": true}'):
        with pytest.raises(UsageError, match="log-rotation-config-json"):
            config(
                f"--log-outputs={tmp_path}/kv.log",
                "--enable-log-rotation",
                f"--log-rotation-config-json={wrong}",
            )


def test_unix_client_url_has_no_default_http_port() -> None:
    made = config("--listen-client-urls=unix:///run/kv.sock", "--advertise-client-urls=http://a:1")
    assert made.client_urls[0].path == "/run/kv.sock"
    assert made.http_urls == ()


def test_dns_is_disabled_without_listen_dns() -> None:
    made = config().dns
    assert made.addresses == ()
    assert made.settings.main.wire == b"\2kv\5local\0"
    assert made.settings.sets_tc
    made = config(
        "--listen-dns=127.0.0.1:8600,[::1]:8600,0.0.0.0:53",
        "--dns-zone=Corp.Example",
        "--dns-ttl=30s",
        "--dns-consul-domain=",
        "--dns-prefer-zone=north",
        "--dns-mark-truncated=false",
    ).dns
    assert [each.addresses() for each in made.addresses] == [
        (("127.0.0.1", 8600),),
        (("::1", 8600),),
        (("0.0.0.0", 53),),
    ]
    settings = made.settings
    assert settings.main.wire == b"\4corp\7example\0"
    assert (settings.ttl_s, settings.own_zone, settings.consul_domain) == (30, "north", b"")
    assert not settings.sets_tc
    assert settings.own_addresses == (b"\x7f\0\0\1", bytes(15) + b"\1"), (
        "wildcard addresses are excluded"
    )


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--listen-dns=127.0.0.1", "127.0.0.1.*no port"),
        ("--listen-dns=ns.example:53", "requires an IP address"),
        ("--listen-dns=http://127.0.0.1:53", "an address and a port, such as 127.0.0.1:8600"),
        ("--listen-dns=127.0.0.1:70000", "0 to 65535"),
        ("--listen-dns=127.0.0.1:53,127.0.0.1:53", "twice"),
        ("--dns-zone=a b", "invalid zone 'a b'"),
        ("--dns-zone=consul", "both 'consul'"),
        ("--dns-ttl=1500ms", "whole number of seconds"),
        ("--dns-ttl=-5s", "between 0 s and 86400 s"),
        ("--dns-consul-datacenter=a.b", "single DNS label"),
    ],
)
def test_invalid_dns_flags_are_rejected(flag: str, message: str) -> None:
    assert re.search(message, error_message(flag)), error_message(flag)


def test_tls_settings_without_tls_are_accepted_with_a_warning(tmp_path: Path) -> None:
    path = tmp_path / "etcd.conf.yml"
    path.write_text(
        "advertise-client-urls: http://0.0.0.0:2379\n"
        "cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]\n"
        "tls-min-version: 'TLS1.2'\ntls-max-version: 'TLS1.3'\n"
    )
    built = build_config(read_settings([f"--config-file={path}"], {}))
    assert built.member.advertise_client_urls == ("http://0.0.0.0:2379",)
    notes_text = "\n".join(built.notes)
    for word in ("0.0.0.0:2379 has a wildcard address", "cipher-suites has no effect"):
        assert word in notes_text


@pytest.mark.parametrize("level", ["WARN", "Warn", "warn"])
def test_log_level_is_case_insensitive(level: str) -> None:
    assert config(f"--log-level={level}").log.level == logging.WARNING
    assert config("--log-level=").log.level == logging.INFO


def test_jwt_options_on_simple_tokens_log_a_warning() -> None:
    assert config("--auth-token=simple,ttl=1h").notes == (
        "--auth-token: the options ttl have no effect",
    )


def test_initial_corrupt_check_accepts_flag_and_gate() -> None:
    assert not config().member.initial_corrupt_check
    assert config("--experimental-initial-corrupt-check").member.initial_corrupt_check
    assert config("--feature-gates=InitialCorruptCheck=true").member.initial_corrupt_check


def test_consul_and_eureka_flags_are_validated() -> None:
    made = config("--listen-consul=127.0.0.1:8500,[::1]:8500", "--datacenter=west")
    assert [(url.host, url.port) for url in made.extension_urls["listen-consul"]] == [
        ("127.0.0.1", 8500),
        ("::1", 8500),
    ]
    assert (made.extension_urls["listen-eureka"], made.datacenter) == ((), "west")
    assert "an IP address" in error_message("--listen-eureka=example.org:8761")
    assert "twice" in error_message("--listen-eureka=127.0.0.1:1,127.0.0.1:1")
    assert "both use" in error_message("--listen-eureka=127.0.0.1:1", "--listen-consul=127.0.0.1:1")
    assert "requires a certificate" in error_message("--listen-consul=https://127.0.0.1:8501")
    assert build_consul_settings(read_settings([], {})).kv_prefix == b"/consul/kv/"
    for prefix in ("", "/", "/kvstore/x/"):
        assert "reserved prefix" in error_message(f"--consul-kv-prefix={prefix}")
    assert "must be a DNS label" in error_message("--datacenter=")


def test_workload_identity_flags_are_validated() -> None:
    made = build_identity_config(read_settings([], {}))
    assert (made.domain, made.certificate_ttl_s, made.users_authorities) == (
        "cluster.local",
        86_400.0,
        (),
    )
    flags = ["--mesh-domain=mesh.example", "--mesh-certificate-ttl=90m"]
    shop = build_identity_config(read_settings(flags, {}))
    assert (shop.domain, shop.certificate_ttl_s) == ("mesh.example", 5_400.0)
    assert "lowercase domain name" in error_message("--mesh-domain=spiffe://x")
    assert "--mesh-certificate-ttl must be from 1m" in error_message("--mesh-certificate-ttl=10s")


@pytest.mark.parametrize(
    ("flag", "problem"),
    [
        ("--listen-consul=127.0.0.1:2181", "both use"),
        ("--listen-zookeeper=https://127.0.0.1:2281", "requires a certificate"),
        ("--zookeeper-prefix=/zk", "must end with a slash"),
        ("--zookeeper-prefix=/", "overlaps '/kvstore/'"),
        ("--zookeeper-prefix=/consul/", "overlaps '/consul/kv/'"),
        ("--zookeeper-services-path=/services/", "path of a node"),
        ("--zookeeper-services-path=/a/../b", "path of a node"),
        ("--zookeeper-services-path=/dubbo", "is reserved"),
        ("--zookeeper-services-path=/zookeeper/quota", "is reserved"),
        ("--zookeeper-min-session-timeout=1m", "must not exceed the maximum"),
    ],
)
def test_invalid_zookeeper_flags(flag: str, problem: str) -> None:
    assert problem in error_message("--listen-zookeeper=127.0.0.1:2181", flag)


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("", ""),
        ("--auto-compaction-quota-percent=0 --auto-compaction-retention=10m", "quota-percent=100"),
        ("--auto-compaction-quota-percent=30", ""),
        ("--quota-backend-bytes=-1 --auto-compaction-retention=0h0m", "retention=1h"),
        ("--quota-backend-bytes=-1 --auto-compaction-retention=10m", ""),
    ],
)
def test_zookeeper_without_compaction_is_a_warning(flags: str, remedy: str) -> None:
    notes = config("--listen-zookeeper=127.0.0.1:2181", *flags.split()).notes
    warning = "".join(note for note in notes if "never compact" in note)
    assert warning.rpartition("--auto-compaction-")[2] == remedy
