"""Validates settings and builds a ServerConfig. Every error names the setting to change."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from urllib.parse import urlsplit

from kvstore.api.context import Component
from kvstore.base.extension import installed
from kvstore.base.memory import MIN_LIMIT_BYTES
from kvstore.base.network.origins import OriginPolicy
from kvstore.base.network.peer_policy import PeerPolicy, describe_unprotected
from kvstore.base.parsing.go_values import (
    BadValueError,
    format_duration,
    parse_duration,
    parse_int,
    parse_list,
)
from kvstore.base.parsing.text_files import read_credential
from kvstore.base.paths import exists
from kvstore.model.checks.target_policy import Network, network
from kvstore.registry.restored_leases import keeps_lease
from kvstore.security.passwords import PASSWORD_MAX_BYTES
from kvstore.security.settings import LoginConfig, TlsSettings
from kvstore.security.signed_tokens import METHODS
from kvstore.server.component import build_components
from kvstore.server.dns import DnsConfig, build_dns_config
from kvstore.server.feature_gates import GATE_FLAGS, GATES, parse_gates
from kvstore.server.flags import FLAGS_BY_NAME
from kvstore.server.logging import LEVELS, LogConfig, Rotation
from kvstore.server.settings import Settings, UsageError, parse_setting, reject_if
from kvstore.server.tls import (
    check_plaintext_listeners,
    limits_without_tls,
    tls_for_clients,
    tls_for_members,
)
from kvstore.server.urls import ListenUrl, check_advertised, merge_urls, parse_listen
from kvstore.store.member.config import MemberConfig
from kvstore.store.statemachine.quota import WHEN_FULL_PERCENT

DEFAULT_QUOTA_BYTES = 2 * 1024**3
LARGE_QUOTA_BYTES = 8 * 1024**3
LARGE_REQUEST_BYTES = 10 * 1024**2
MAX_REQUEST_BYTES = 32 * 1024**2
"""A request is sent between members in a single frame, and frames are limited to 64 MiB."""
MEMORY_PER_REQUEST_BYTE = 32
"""With less memory for clients, the share for requests could not hold a few of the largest."""
MAX_ELECTION_MS = 50_000
MIN_ELECTION_HEARTBEATS = 5
BITNAMI_VOLUME = "/bitnami/etcd"
"""Where Compose files for Bitnami's image of etcd mount their volume, without any setting."""
_DATACENTER = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")


@dataclass(frozen=True, slots=True)
class GrpcConfig:
    """Settings of the gRPC server for clients."""

    max_request_bytes: int
    max_concurrent_streams: int
    keepalive_min_time_s: float
    keepalive_interval_s: float
    keepalive_timeout_s: float


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """The complete configuration of a server process."""

    member: MemberConfig
    client_urls: tuple[ListenUrl, ...]
    http_urls: tuple[ListenUrl, ...]
    http_on_client_urls: bool
    """Whether the client URLs also serve HTTP/1. As in etcd, dedicated HTTP URLs disable this."""
    json_api: bool
    """Whether the JSON gateway is enabled."""
    metrics_urls: tuple[ListenUrl, ...]
    extensive_metrics: bool
    """Whether gRPC latency histograms are exported."""
    metrics_with_names: bool
    """Whether usage metrics have names although authentication is enabled."""
    slow_request_s: float
    client_memory_bytes: int
    grpc: GrpcConfig
    dns: DnsConfig
    datacenter: str
    extension_urls: Mapping[str, tuple[ListenUrl, ...]]
    """The addresses of the extensions' listeners, by flag name."""
    check_networks: tuple[Network, ...] | None
    """The networks that agentless checks may connect to, or None if they are disabled."""
    check_methods: tuple[str, ...]
    """The HTTP methods that agentless checks may use."""
    logins: LoginConfig
    root_password: str = field(repr=False)
    """The password with which to enable authentication before serving clients, or ""."""
    secrets_key_file: str
    """The file with the encryption keys for secrets. If empty, secrets are disabled."""
    log: LogConfig
    origin_policy: OriginPolicy = field(compare=False)
    """The origins and host names that all HTTP listeners accept."""
    http_writes: bool
    """Whether kvstore's own HTTP API accepts writes while authentication is disabled."""
    client_tls: TlsSettings | None
    """The TLS settings of all client ports with a TLS scheme."""
    peer_tls: TlsSettings | None
    ready_timeout_s: float
    stop_on_stdin_eof: bool
    notes: tuple[str, ...]
    """Warnings to log at startup."""
    components: tuple[Component, ...] = field(default=(), compare=False)
    """In startup order."""

    @property
    def host(self) -> str:
        """The host name that this member advertises to clients."""
        return urlsplit(self.member.advertise_client_urls[0]).hostname or ""


def build_config(settings: Settings) -> ServerConfig:
    """Validates all settings and returns the configuration. Raises UsageError."""
    notes = list(settings.notes)
    metrics = _one_of(settings, "metrics", ("basic", "extensive"))
    if settings.text("logger") == "capnslog" and "logger" in settings.from_file:
        notes.append(f"{settings.origin('logger')} has no effect; use log-format instead")
    else:
        _one_of(settings, "logger", ("zap",))
    # Client listeners: gRPC, HTTP, DNS, and those of the extensions.
    client_urls = _listen_urls(settings, "listen-client-urls")
    reject_if(not client_urls, "--listen-client-urls must contain at least one URL")
    peer_urls = _listen_urls(settings, "listen-peer-urls")
    member = _member_config(settings, notes)
    explicit_http_urls = _listen_urls(settings, "listen-client-http-urls")
    metrics_urls = _listen_urls(settings, "listen-metrics-urls")
    extension_urls = {
        flag: _addresses(settings, flag) for each in installed() for flag in each.listeners
    }
    datacenter = _datacenter(settings)
    dns = build_dns_config(settings)
    urls_by_flag = {
        "listen-peer-urls": peer_urls,
        "listen-client-urls": client_urls,
        "listen-dns": dns.addresses,
        "listen-client-http-urls": explicit_http_urls,
        "listen-metrics-urls": metrics_urls,
        **extension_urls,
    }
    _check_distinct(urls_by_flag)
    http_urls = explicit_http_urls or default_http_urls(client_urls, urls_by_flag, member, notes)
    # Client and peer TLS, for the URLs that require it.
    client_tls = tls_for_clients(
        settings,
        (*client_urls, *http_urls, *metrics_urls, *chain(*extension_urls.values())),
        member.advertise_client_urls,
        member.data_dir,
        notes,
    )
    check_plaintext_listeners(settings, urls_by_flag, notes)
    peer_tls = tls_for_members(
        settings,
        peer_urls,
        member.advertise_peer_urls,
        member.data_dir,
        notes,
    )
    if client_tls is None and peer_tls is None:
        notes += limits_without_tls(settings)
    member = _with_peer_policy(settings, member, client_tls, peer_tls)
    return ServerConfig(
        member=member,
        client_urls=client_urls,
        http_urls=http_urls,
        http_on_client_urls=not explicit_http_urls,
        json_api=settings.flag("enable-grpc-gateway"),
        metrics_urls=metrics_urls,
        extensive_metrics=metrics == "extensive",
        metrics_with_names=settings.flag("metrics-with-names"),
        slow_request_s=settings.seconds("warning-unary-request-duration") or 0.3,  # as in etcd
        grpc=_grpc_config(settings),
        dns=dns,
        datacenter=datacenter,
        extension_urls=extension_urls,
        check_networks=_check_networks(settings),
        check_methods=_check_methods(settings, notes),
        logins=build_login_config(settings, notes),
        root_password=_root_password(settings),
        secrets_key_file=settings.text("secrets-key-file"),
        log=_log_config(settings),
        origin_policy=_origin_policy(settings, member, notes),
        client_memory_bytes=_number(
            settings,
            "max-client-memory-bytes",
            max(MIN_LIMIT_BYTES, MEMORY_PER_REQUEST_BYTE * member.max_request_bytes),
        ),
        http_writes=settings.flag("http-writes"),
        client_tls=client_tls,
        peer_tls=peer_tls,
        ready_timeout_s=_seconds(settings, "wait-cluster-ready-timeout", 0.0),
        stop_on_stdin_eof=settings.flag("stop-on-stdin-eof"),
        components=build_components(settings, notes),
        notes=tuple(notes),
    )


def _with_peer_policy(
    settings: Settings,
    member: MemberConfig,
    client_tls: TlsSettings | None,
    peer_tls: TlsSettings | None,
) -> MemberConfig:
    """Adds how peers are authenticated, and rejects a peer port that bypasses client TLS."""
    policy = PeerPolicy(
        verifies_peers=peer_tls is not None and peer_tls.demands_certificates,
        allows_unauthenticated=settings.flag("peer-allow-unauthenticated"),
    )
    requires_certificates = client_tls is not None and client_tls.demands_certificates
    unprotected = policy.unprotected(member.listen_peer_urls)
    reject_if(
        requires_certificates and unprotected,
        f"clients need certificates, but {describe_unprotected(unprotected)}",
    )
    reject_if(
        unprotected and (settings.root_password or settings.text("root-password-file")),
        f"the root password enables authentication, but {describe_unprotected(unprotected)}",
    )
    return replace(member, peer_policy=policy, requires_client_certificates=requires_certificates)


def _datacenter(settings: Settings) -> str:
    name = settings.text("datacenter")
    reject_if(
        not _DATACENTER.fullmatch(name),
        f"{settings.origin('datacenter')} is {name!r:.100}, but must be a DNS label: at most 63 "
        "letters, digits and inner hyphens",
    )
    return name


def _addresses(settings: Settings, flag: str) -> tuple[ListenUrl, ...]:
    """Parses addresses such as `127.0.0.1:8500`, `[::1]:8500` and `localhost:8500`, or URLs."""
    urls = []
    for text in settings.list(flag):
        full_url = text if "://" in text else f"http://{text}"
        url = parse_setting(settings.origin(flag), parse_listen, full_url)
        reject_if(url in urls, f"{settings.origin(flag)} contains {text} twice")
        urls.append(url)
    return merge_urls(urls)


def _member_config(settings: Settings, notes: list[str]) -> MemberConfig:
    # The member's name and its directories.
    name = settings.text("name")
    reject_if(not name, "--name must not be empty")
    reject_if(
        "=" in name or "," in name,
        f"--name is {name!r}, but must not contain '=' or ',', which are separators in "
        "--initial-cluster",
    )
    data_dir = settings.data_dir()
    reject_if(not settings.text("data-dir"), "--data-dir must not be empty")
    _check_default_data_dir(settings)
    wal_dir = settings.text("wal-dir")
    # Listen and advertise URLs.
    heartbeat_ms, election_ms = _timing(settings)
    listen_peer_urls = settings.list("listen-peer-urls")
    reject_if(not listen_peer_urls, "--listen-peer-urls must contain at least one URL")
    advertise_peer = _advertised(settings, "initial-advertise-peer-urls", notes)
    advertise_client = _advertised(settings, "advertise-client-urls", notes)
    if (
        "listen-client-urls" in settings.explicit
        and "advertise-client-urls" not in settings.explicit
    ):
        missing = (
            f"{settings.origin('listen-client-urls')} is set without --advertise-client-urls; "
            "specify the URLs that clients use to reach this member"
        )
        # etcd requires both on the command line, but not in a file.
        reject_if("listen-client-urls" not in settings.from_file, missing)
        notes.append(f"{missing}; advertising the default, {advertise_client[0]}")
    # Settings that depend on other settings.
    gates = _gates(settings, notes)
    mode, retention = _auto_compaction(settings)
    hash_check_s = _seconds(settings, "compact-hash-check-time", 0.0)
    if settings.flag("unsafe-no-fsync"):
        notes.append("--unsafe-no-fsync is enabled: a power failure or host crash can lose data")
    return MemberConfig(
        name=name,
        data_dir=data_dir,
        wal_dir=Path(wal_dir) if wal_dir else None,
        listen_peer_urls=listen_peer_urls,
        advertise_peer_urls=advertise_peer,
        advertise_client_urls=advertise_client,
        initial_cluster=_initial_cluster(settings, name, advertise_peer, data_dir),
        initial_cluster_state=_one_of(settings, "initial-cluster-state", ("new", "existing")),
        initial_cluster_token=settings.text("initial-cluster-token"),
        heartbeat_ms=heartbeat_ms,
        election_ms=election_ms,
        pre_vote=settings.flag("pre-vote"),
        initial_election_tick_advance=settings.flag("initial-election-tick-advance"),
        snapshot_count=_count(settings, "snapshot-count"),
        snapshot_catchup_entries=_number(settings, "snapshot-catchup-entries", 0),
        quota_bytes=_quota(settings, notes),
        max_request_bytes=_max_request(settings, notes),
        max_txn_ops=_number(settings, "max-txn-ops", 1),
        auto_compaction_mode=mode,
        auto_compaction_retention=retention,
        auto_compaction_quota_percent=_quota_percent(settings),
        auto_defrag=settings.flag("auto-defrag"),
        compaction_batch_limit=_count(settings, "compaction-batch-limit"),
        compaction_sleep_ms=_seconds(settings, "compaction-sleep-interval", 0.0) * 1000,
        watch_progress_interval_s=_progress_interval_s(settings),
        compact_hash_check_s=hash_check_s if gates["CompactHashCheck"] else 0.0,
        initial_corrupt_check=gates["InitialCorruptCheck"],
        lease_checkpoints=gates["LeaseCheckpoint"],
        corrupt_check_s=_seconds(settings, "corrupt-check-time", 0.0),
        strict_reconfig_check=settings.flag("strict-reconfig-check"),
        max_learners=_number(settings, "max-learners", 1),
        learner_serves=settings.flag("learner-serves-clients"),
        learner_max_staleness_s=_learner_max_staleness_s(settings),
        force_new_cluster=settings.flag("force-new-cluster"),
        keeps_lease=keeps_lease,
        unsafe_no_fsync=settings.flag("unsafe-no-fsync"),
    )


def _check_default_data_dir(settings: Settings) -> None:
    """Keeps a container from starting with another directory than the one that is to persist."""
    default = settings.text("default-data-dir")
    if not default:
        return
    if "data-dir" not in settings.explicit:
        reject_if(
            os.path.isdir(BITNAMI_VOLUME) and not os.path.exists(Path(default, "member")),
            f"a volume is mounted at {BITNAMI_VOLUME}, but the data would be stored in {default}; "
            f"mount the volume there, or set ETCD_DATA_DIR to a directory in {BITNAMI_VOLUME}",
        )
        return
    data_dir, origin = settings.data_dir(), settings.origin("data-dir")
    reject_if(
        os.path.exists(Path(default, "member")) and not os.path.exists(data_dir / "member"),
        f"{origin} is {data_dir}, which has no data, but {default} has; move the contents of "
        f"{default} there, remove {origin} to keep using them, or delete them to start empty",
    )


def _learner_max_staleness_s(settings: Settings) -> float:
    """Returns 0 (disabled), or a limit that is long enough for a read to complete."""
    name = "learner-max-staleness"
    return _seconds(settings, name, 1.0) if settings.seconds(name) else 0.0


def _root_password(settings: Settings) -> str:
    path = settings.text("root-password-file")
    origin = settings.origin("root-password-file") if path else "the environment"
    try:
        password = read_credential(Path(path)) if path else settings.root_password
        size_bytes = len(password.encode())
    except UnicodeError:
        raise UsageError(f"the root password from {origin} is not valid UTF-8") from None
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read the root password from {origin}: {error}") from None
    reject_if(
        size_bytes > PASSWORD_MAX_BYTES,
        f"the root password from {origin} is too long; use at most {PASSWORD_MAX_BYTES} bytes",
    )
    return password


def _grpc_config(settings: Settings) -> GrpcConfig:
    return GrpcConfig(
        max_request_bytes=settings.int("max-request-bytes"),
        max_concurrent_streams=min(_count(settings, "max-concurrent-streams"), 2**32 - 1),
        keepalive_min_time_s=_seconds(settings, "grpc-keepalive-min-time", 0.0),
        keepalive_interval_s=_seconds(settings, "grpc-keepalive-interval", 0.0),
        keepalive_timeout_s=_seconds(settings, "grpc-keepalive-timeout", 0.0),
    )


def _log_config(settings: Settings) -> LogConfig:
    level = settings.text("log-level").lower() or "info"
    if level not in LEVELS:
        _one_of(settings, "log-level", tuple(LEVELS))
    outputs = tuple(
        "stderr" if output in ("default", "systemd/journal") else output
        for output in settings.list("log-outputs")
    )
    reject_if(not outputs, "--log-outputs must contain at least one output")
    rotation = None
    if settings.flag("enable-log-rotation"):
        files = [output for output in outputs if output not in ("stderr", "stdout")]
        reject_if(
            len(files) != 1,
            "--enable-log-rotation requires exactly one file in --log-outputs, but there are "
            f"{len(files)}",
        )
        rotation = _rotation(settings.text("log-rotation-config-json"))
    return LogConfig(
        level=LEVELS[level],
        format=_one_of(settings, "log-format", ("json", "console")),
        outputs=outputs,
        rotation=rotation,
    )


def _check_networks(settings: Settings) -> tuple[Network, ...] | None:
    origin = settings.origin("check-allow-cidr")
    networks = tuple(
        parse_setting(origin, network, text) for text in settings.list("check-allow-cidr")
    )
    if not settings.flag("enable-agentless-checks"):
        return None
    reject_if(
        not networks,
        "--enable-agentless-checks requires at least one network in --check-allow-cidr",
    )
    return networks


def _check_methods(settings: Settings, notes: list[str]) -> tuple[str, ...]:
    methods = tuple(method.upper() for method in settings.list("check-allow-methods"))
    reject_if(
        not all(map(str.isalpha, methods)) or not methods,
        f"{settings.origin('check-allow-methods')} must be a list of HTTP methods, such as "
        "GET,HEAD",
    )
    active = [method for method in methods if method not in ("GET", "HEAD", "OPTIONS")]
    if active and settings.flag("enable-agentless-checks"):
        notes.append(
            "health checks can have side effects: any client that may register an instance can "
            f"make this member send {' and '.join(active)} requests to the networks in "
            f"{settings.origin('check-allow-cidr')}"
        )
    return methods


def _rotation(text: str) -> Rotation:
    from kvstore.base.parsing.strict_yaml import parse_json  # imports YAML, which few servers need

    try:
        options = parse_json(text)
    except ValueError as error:
        raise UsageError(f"--log-rotation-config-json is not valid JSON: {error}") from None
    allowed = {"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": False, "compress": False}
    if not isinstance(options, dict) or not options.keys() <= allowed.keys():
        raise UsageError(
            "--log-rotation-config-json must be an object with the keys " + ", ".join(allowed)
        )
    merged = allowed | options
    for key in ("maxsize", "maxage", "maxbackups"):
        reject_if(
            type(merged[key]) is not int or not 0 <= merged[key] < 2**31,
            f"--log-rotation-config-json: {key} must be a number from 0 to 2^31-1",
        )
    reject_if(
        merged["compress"], "--log-rotation-config-json: compress is not supported; set it to false"
    )
    return Rotation(
        max_bytes=(merged["maxsize"] or 100) * 1024**2,
        max_age_s=merged["maxage"] * 86_400.0,
        max_backups=merged["maxbackups"],
        local_time=bool(merged["localtime"]),
    )


def _timing(settings: Settings) -> tuple[int, int]:
    heartbeat_ms = _number(settings, "heartbeat-interval", 1)
    election_ms = _number(settings, "election-timeout", 1)
    reject_if(
        election_ms < MIN_ELECTION_HEARTBEATS * heartbeat_ms,
        f"{settings.origin('election-timeout')} is {election_ms} ms, which is less than "
        f"{MIN_ELECTION_HEARTBEATS} heartbeats of {heartbeat_ms} ms, so a short delay would "
        f"trigger an election; use at least {MIN_ELECTION_HEARTBEATS * heartbeat_ms}",
    )
    reject_if(
        election_ms > MAX_ELECTION_MS,
        f"{settings.origin('election-timeout')} is {election_ms} ms; the maximum is "
        f"{MAX_ELECTION_MS}, because the cluster is unavailable for that long after losing its "
        "leader",
    )
    return heartbeat_ms, election_ms


def _progress_interval_s(settings: Settings) -> float:
    """Returns the interval, which is at least 0.1 s. As in etcd, 0 or less selects the default."""
    interval_s = settings.seconds("watch-progress-notify-interval")
    if interval_s <= 0:
        return parse_duration(FLAGS_BY_NAME["watch-progress-notify-interval"].default)
    return max(interval_s, 0.1)


def _quota(settings: Settings, notes: list[str]) -> int:
    quota = settings.int("quota-backend-bytes")
    if quota > LARGE_QUOTA_BYTES:
        notes.append(
            f"the quota of {quota} bytes exceeds etcd's recommended maximum of "
            f"{LARGE_QUOTA_BYTES}; new members will take a long time to catch up"
        )
    return quota or DEFAULT_QUOTA_BYTES


def _max_request(settings: Settings, notes: list[str]) -> int:
    size = _number(settings, "max-request-bytes", 1)
    reject_if(
        size > MAX_REQUEST_BYTES,
        f"{settings.origin('max-request-bytes')} is {size}; the maximum is {MAX_REQUEST_BYTES}, "
        "because larger requests cannot be replicated",
    )
    if size > LARGE_REQUEST_BYTES:
        notes.append(
            f"requests of up to {size} bytes are allowed; requests over 10 MiB delay other requests"
        )
    return size


def _auto_compaction(settings: Settings) -> tuple[str, float]:
    mode = _one_of(settings, "auto-compaction-mode", ("periodic", "revision"))
    text = settings.text("auto-compaction-retention")
    origin = settings.origin("auto-compaction-retention")
    try:
        number: float | None = parse_int(text)
    except BadValueError:
        number = None
    if mode == "revision":
        if number is None:
            raise UsageError(f"{origin} must be a number of revisions, not {text!r}")
    elif number is not None:
        number *= 3600  # etcd reads a bare number as hours
    else:
        number = parse_setting(origin, parse_duration, text)
    reject_if(number < 0, f"{origin} must not be negative; use 0 to disable automatic compaction")
    return mode, float(number)


def _quota_percent(settings: Settings) -> int:
    name = "auto-compaction-quota-percent"
    percent, origin = _number(settings, name, 0), settings.origin(name)
    if percent == WHEN_FULL_PERCENT:
        return percent if settings.int("quota-backend-bytes") >= 0 else 0
    reject_if(
        percent > 90,
        f"{origin} is {percent}, but must be at most 90, or {WHEN_FULL_PERCENT} to keep the "
        "history until writes need its space",
    )
    reject_if(
        percent and settings.int("quota-backend-bytes") < 0,
        f"{origin} requires a quota; set --quota-backend-bytes to a positive size",
    )
    return percent


def _gates(settings: Settings, notes: list[str]) -> dict[str, bool]:
    states = {gate.name: gate.default for gate in GATES.values()}
    for flag, gate in GATE_FLAGS.items():
        if flag in settings.explicit:
            states[gate.name] = settings.flag(flag)
    overrides = parse_setting(
        settings.origin("feature-gates"), parse_gates, settings.list("feature-gates")
    )
    for name, state in overrides.items():
        gate = GATES[name]
        for flag, its_gate in GATE_FLAGS.items():
            if its_gate is gate and flag in settings.explicit and settings.flag(flag) != state:
                origin = settings.origin("feature-gates")
                notes.append(f"{name} in {origin} overrides {settings.origin(flag)}")
        if gate.support.value == "harmless" and state != gate.default:
            notes.append(f"the feature gate {name} has no effect: {gate.reason}")
    return states | overrides


def _initial_cluster(
    settings: Settings, name: str, advertised: Sequence[str], data_dir: Path
) -> Mapping[str, tuple[str, ...]]:
    if "initial-cluster" not in settings.explicit:
        return {}
    # An existing data directory takes precedence over the list, so only its syntax is checked.
    origin = settings.origin("initial-cluster")
    try:
        has_data = exists(data_dir / "member")
    except OSError as error:
        reject_if(
            error.errno == errno.ENAMETOOLONG,
            f"{settings.origin('data-dir')} is too long; choose a shorter path",
        )
        has_data = True  # The start reports the directory, with the exit code for that.
    if has_data and not settings.text("initial-cluster"):
        return {}
    # A member may have several URLs, but no URL may belong to two members.
    members: dict[str, tuple[str, ...]] = {}
    owner: dict[str, str] = {}
    # Generated lists often have a trailing comma, which etcd accepts.
    for part in parse_list(settings.text("initial-cluster")) or ("",):
        member, equals, url = part.partition("=")
        reject_if(
            not equals or not member or not url,
            f"{origin}: {part!r} is not name=url; list the members as "
            "infra0=http://10.0.0.1:2380,infra1=http://10.0.0.2:2380",
        )
        parse_setting(origin, check_advertised, url)
        if url in owner:
            raise UsageError(
                f"{origin} contains {url} twice (for {owner[url]} and {member}); each member "
                "needs a unique address"
            )
        owner[url] = member
        members[member] = (*members.get(member, ()), url)
    if has_data:
        return members
    # A new member must be in its own list, with the URLs that it advertises.
    reject_if(
        name not in members,
        f"{origin} has no member named {name!r} (it lists {', '.join(members)}); --name must "
        "match a name in the list",
    )
    reject_if(
        sorted(members[name]) != sorted(advertised),
        f"{origin} lists {name} with the URLs {', '.join(sorted(members[name]))}, but "
        f"{settings.origin('initial-advertise-peer-urls')} is {', '.join(sorted(advertised))}",
    )
    return members


def _advertised(settings: Settings, flag: str, notes: list[str]) -> tuple[str, ...]:
    urls = settings.list(flag)
    reject_if(not urls, f"--{flag} must contain at least one URL")
    for url in urls:
        warning = parse_setting(settings.origin(flag), check_advertised, url)
        if warning:
            notes.append(f"{settings.origin(flag)}: {warning}")
    _check_no_duplicates(settings, flag, urls)
    return urls


def _listen_urls(settings: Settings, flag: str) -> tuple[ListenUrl, ...]:
    values = settings.list(flag)
    _check_no_duplicates(settings, flag, values)
    return merge_urls(parse_setting(settings.origin(flag), parse_listen, text) for text in values)


def _check_no_duplicates(settings: Settings, flag: str, urls: Sequence[str]) -> None:
    for url in urls:
        reject_if(urls.count(url) > 1, f"{settings.origin(flag)} contains {url} twice")


def _check_distinct(urls_by_flag: Mapping[str, Sequence[ListenUrl]]) -> None:
    """Rejects two listeners on the same address."""
    seen: dict[tuple[str, int], str] = {}
    for flag, urls in urls_by_flag.items():
        for url in urls:
            key = (url.host or url.path, url.port)
            if key in seen and (url.port or url.is_unix):
                raise UsageError(
                    f"--{flag} and --{seen[key]} both use {url.text}; give each its own port"
                )
            seen[key] = flag


def _one_of(settings: Settings, flag: str, choices: Sequence[str]) -> str:
    value = settings.text(flag)
    reject_if(
        value not in choices,
        f"{settings.origin(flag)} is {value!r}, but must be {' or '.join(choices)}",
    )
    return value


def _number(settings: Settings, flag: str, minimum: int) -> int:
    value = settings.int(flag)
    reject_if(
        value < minimum, f"{settings.origin(flag)} is {value}, but must be at least {minimum}"
    )
    return value


def _count(settings: Settings, flag: str) -> int:
    """Returns a non-negative integer flag. As in etcd, 0 selects the default."""
    return _number(settings, flag, 0) or int(FLAGS_BY_NAME[flag].default)


def _seconds(settings: Settings, flag: str, minimum_s: float) -> float:
    value = settings.seconds(flag)
    reject_if(
        value < minimum_s,
        f"{settings.origin(flag)} is {format_duration(value)}, but must be at least "
        f"{format_duration(minimum_s)}",
    )
    return value


# ---- access -------------------------------------------------------------------------------------
# Validates the flags for authentication and browser access.


_JWT_OPTIONS = ("sign-method", "priv-key", "pub-key", "ttl")
_TOKEN_TTL_S = 300.0
_DEFAULT_COST = 10
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


def build_login_config(settings: Settings, notes: list[str]) -> LoginConfig:
    """Validates the authentication flags. Raises UsageError."""
    origin = settings.origin("auth-token")
    kind, *parts = settings.text("auth-token").split(",")
    reject_if(kind not in ("", "simple", "jwt"), f"{origin} is {kind!r}, but must be simple or jwt")
    options: dict[str, str] = {}
    for part in parts:
        name, equals, value = part.partition("=")
        if not equals or name in options:
            problem = "specified twice" if equals else "not of the form name=value"
            raise UsageError(f"{origin}: the option {name!r} is {problem}")
        options[name] = value
    ttl_s = float(settings.int("auth-token-ttl") or _TOKEN_TTL_S)
    reject_if(ttl_s < 0, f"{settings.origin('auth-token-ttl')} must not be negative")
    if kind == "jwt":
        ttl_s = _check_jwt(origin, options)
    unknown = [name for name in options if kind != "jwt" or name not in _JWT_OPTIONS]
    if unknown:
        notes.append(f"{origin}: the options {', '.join(unknown)} have no effect")
    cost = settings.int("bcrypt-cost")
    if not 4 <= cost <= 31:
        notes.append(
            f"{settings.origin('bcrypt-cost')} is {cost}, but must be from 4 to 31; using "
            f"{_DEFAULT_COST}"
        )
        cost = _DEFAULT_COST
    return LoginConfig(kind, options, ttl_s, cost)


def _check_jwt(origin: str, options: dict[str, str]) -> float:
    """Validates the JWT options and returns the token lifetime in seconds."""
    method = options.get("sign-method", "")
    reject_if(
        method not in METHODS,
        f"{origin}: sign-method is {method!r}, but must be {' or '.join(METHODS)}",
    )
    reject_if(
        "priv-key" not in options and ("pub-key" not in options or method.startswith("HS")),
        f"{origin}: a key file is required; add priv-key=FILE",
    )
    ttl_s = parse_setting(f"{origin}: ttl", parse_duration, options.get("ttl", "5m"))
    reject_if(ttl_s <= 0, f"{origin}: ttl must be greater than 0")
    return ttl_s


def _origin_policy(settings: Settings, member: MemberConfig, notes: list[str]) -> OriginPolicy:
    urls = (*member.advertise_client_urls, *member.advertise_peer_urls)
    own_names = filter(None, map(_host, urls))
    return OriginPolicy(allowed_origins(settings, notes), allowed_hosts(settings, notes), own_names)


def allowed_origins(settings: Settings, notes: list[str]) -> tuple[str, ...]:
    """Returns the `--cors` origins as browsers send them, without default ports."""
    origins = []
    for text in settings.list("cors"):
        parts = urlsplit(text)
        if text != "*" and (not parts.netloc or parts.path or parts.query):
            notes.append(
                f"{settings.origin('cors')} contains {text!r}, which matches no origin; use "
                "scheme, host and port, as in http://app.example:8080"
            )
        origins.append(text.lower().removesuffix(_DEFAULT_PORTS.get(parts.scheme, " ")))
    return tuple(origins)


def allowed_hosts(settings: Settings, notes: list[str]) -> tuple[str, ...]:
    """Returns the `--host-whitelist` entries, which are matched exactly, as in etcd."""
    hosts = settings.list("host-whitelist")
    notes.extend(
        (
            f"{settings.origin('host-whitelist')} contains {text!r}, which matches no request; "
            "specify the host without scheme and port"
        )
        for text in hosts
        if "/" in text or text.count(":") == 1
    )
    return hosts


# ---- http ports ---------------------------------------------------------------------------------
# Chooses the default HTTP ports: each client port + 2, unless that port is needed elsewhere.
# No flag names them, so they are open only on loopback.
#
# The client ports also serve HTTP, so skipping a default port loses nothing. It is skipped if
# another flag of this server uses it, or if it probably belongs to another member on the same host.
# Three local members often use the ports 2379 and 2380, 2381 and 2382, and 2383 and 2384.


_OFFSET = 2
_PORT_MAX = 65_535


def default_http_urls(
    client_urls: Sequence[ListenUrl],
    urls_by_flag: Mapping[str, Sequence[ListenUrl]],
    member: MemberConfig,
    notes: list[str],
) -> tuple[ListenUrl, ...]:
    """Returns the default HTTP URLs for the client URLs.

    `urls_by_flag` holds the configured listen URLs by flag. A warning is appended to `notes` for
    each skipped port.
    """
    urls: list[ListenUrl] = []
    for client in filter(None, (each.on_loopback() for each in client_urls)):
        port = client.port and client.port + _OFFSET
        reason = f"port {port} is out of range"
        if port <= _PORT_MAX:
            url = client.with_port(port)
            reason = _conflicting_flag(url, urls_by_flag) or _neighbor_ports(
                member, client.port
            ).get(port, "")
            if not reason:
                if not any(map(url.conflicts_with, urls)):  # as with both 0.0.0.0 and ::
                    urls.append(url)
                continue
        notes.append(
            f"HTTP is served on {client.text} without an additional port: {reason} (use "
            "--listen-client-http-urls to choose one)"
        )
    return tuple(urls)


def _conflicting_flag(url: ListenUrl, urls_by_flag: Mapping[str, Sequence[ListenUrl]]) -> str:
    """Returns a message that names the flag using the port of `url`, or "" if it is unused."""
    for flag, urls in urls_by_flag.items():
        for other in urls:
            if url.conflicts_with(other):
                return f"port {url.port} is used by --{flag}"
    return ""


def _neighbor_ports(member: MemberConfig, client_port: int) -> dict[int, str]:
    """Returns the ports of other members on this host, each with an explanation.

    Only their peer ports are known. Their client ports are assumed to have the same offset from the
    peer port as this member's.
    """
    listening = {urlsplit(url).port for url in member.listen_peer_urls if _host(url)}
    own = [urlsplit(url) for url in member.advertise_peer_urls if _host(url)]
    ports: dict[int, str] = {}
    for name, urls in member.initial_cluster.items():
        for url in map(urlsplit, urls):
            for own_url in own:
                # With port translation, the advertised ports reveal nothing about this host.
                same_host = url.hostname == own_url.hostname and own_url.port in listening
                if name != member.name and same_host and url.port and own_url.port:
                    for port in (url.port, url.port - own_url.port + client_port):
                        ports[port] = f"port {port} is assumed to belong to member {name}"
    return ports


def _host(url: str) -> str | None:
    parts = urlsplit(url)
    return parts.hostname if parts.scheme in ("http", "https") else None
