"""The table of server flags: all of etcd's, plus kvstore's own and its extensions'.

Each flag is either implemented, accepted without effect because kvstore has no such mechanism, or
unsupported, in which case a non-default value aborts the startup. Security flags are never accepted
without effect, because operators must find out when a protection that they requested is missing.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from kvstore.base.extension import installed
from kvstore.base.flag import Flag, FlagSupport, FlagType, ignored, implemented, unsupported
from kvstore.base.memory import DEFAULT_LIMIT_BYTES
from kvstore.server.feature_gates import gate_flag_table

TEXT, BOOL, INT = FlagType.TEXT, FlagType.BOOL, FlagType.INT
DURATION, LIST = FlagType.DURATION, FlagType.LIST

_NO_DISCOVERY = "cluster discovery is not available; list the members in --initial-cluster"
_DISCOVERY_UNUSED = "only used with cluster discovery, which is not supported"
_NO_V2 = "the v2 API, store and proxy were removed in etcd 3.6"

_MEMBER = (
    implemented("name", TEXT, "default", "Human-readable name of this member."),
    implemented("data-dir", TEXT, "${name}.etcd", "Path to the data directory."),
    implemented(
        "default-data-dir",
        TEXT,
        "",
        "Path to the data directory if no flag, variable or configuration file sets data-dir. The "
        "container image's default command uses this.",
        is_extension=True,
    ),
    implemented(
        "wal-dir",
        TEXT,
        "",
        "Path to a dedicated write-ahead log (WAL) directory (default: inside data-dir).",
    ),
    implemented(
        "snapshot-count",
        INT,
        "10000",
        "Minimum number of applied entries between snapshots. A snapshot also waits until the WAL "
        "has grown by 64 MiB or half the database size, whichever is larger. A member takes it "
        "sooner if the entries are very large or disk space is low.",
    ),
    implemented(
        "snapshot-catchup-entries",
        INT,
        "5000",
        "Maximum number of applied entries to keep in memory for slow followers. They may use up "
        "to 64 MiB. Older entries are read from disk.",
        aliases=("experimental-snapshot-catchup-entries",),
    ),
    ignored(
        "max-snapshots",
        INT,
        "5",
        "Maximum number of snapshot files to retain.",
        "the two newest snapshots are always retained for recovery",
    ),
    ignored(
        "max-wals",
        INT,
        "5",
        "Maximum number of WAL files to retain.",
        "a WAL segment is removed once a verified snapshot covers it",
    ),
    implemented("heartbeat-interval", INT, "100", "Heartbeat interval in milliseconds."),
    implemented(
        "election-timeout",
        INT,
        "1000",
        "Election timeout in milliseconds. It must be at least 5 heartbeat intervals and at most "
        "50000. Followers do not wait for it if the leader's connections close.",
    ),
    implemented(
        "initial-election-tick-advance",
        BOOL,
        "true",
        "Shorten the first election timeout after startup.",
    ),
    implemented(
        "pre-vote", BOOL, "true", "Enable the Raft pre-vote phase before incrementing the term."
    ),
    implemented(
        "listen-peer-urls", LIST, "http://localhost:2380", "URLs to listen on for peer traffic."
    ),
    implemented(
        "listen-client-urls",
        LIST,
        "http://localhost:2379",
        "URLs to listen on for client gRPC traffic.",
    ),
    implemented(
        "listen-client-http-urls",
        LIST,
        "",
        "URLs to listen on for client HTTP traffic. By default, the client URLs serve HTTP, and on "
        "loopback so does their port + 2 if it is free.",
    ),
    implemented(
        "listen-metrics-urls",
        LIST,
        "",
        "Additional URLs that serve /metrics, /health, /livez and /readyz.",
    ),
    implemented(
        "quota-backend-bytes",
        INT,
        "0",
        "Database size in bytes above which writes are rejected. 0 means 2 GiB; a negative value "
        "disables the quota.",
    ),
    ignored(
        "backend-bbolt-freelist-type",
        TEXT,
        "map",
        "Freelist type of the bbolt backend.",
        "the backend is LMDB, which has no such option",
        aliases=("experimental-backend-bbolt-freelist-type",),
    ),
    ignored(
        "backend-batch-interval",
        DURATION,
        "0",
        "Maximum time before a backend commit.",
        "concurrent writes are batched automatically",
    ),
    ignored(
        "backend-batch-limit",
        INT,
        "0",
        "Maximum number of operations before a backend commit.",
        "concurrent writes are batched automatically",
    ),
    implemented("max-txn-ops", INT, "128", "Maximum number of operations in a transaction."),
    implemented("max-request-bytes", INT, "1572864", "Maximum size of a client request in bytes."),
    implemented(
        "max-client-memory-bytes",
        INT,
        str(DEFAULT_LIMIT_BYTES),
        "Maximum memory in bytes for the requests, responses, watch events and watchers of all "
        "clients.",
    ),
    implemented(
        "max-concurrent-streams",
        INT,
        "4294967295",
        "Maximum number of concurrent streams per client connection.",
    ),
    implemented(
        "grpc-keepalive-min-time",
        DURATION,
        "5s",
        "Minimum interval between a client's pings. 0 disables the limit.",
    ),
    implemented(
        "grpc-keepalive-interval",
        DURATION,
        "2h",
        "Interval between server pings on an idle connection. 0 disables pings.",
    ),
    implemented(
        "grpc-keepalive-timeout",
        DURATION,
        "20s",
        "Time to wait for a ping response before closing the connection.",
    ),
    implemented("enable-grpc-gateway", BOOL, "true", "Serve etcd's JSON API (`/v3/…`) over HTTP."),
    ignored(
        "socket-reuse-port",
        BOOL,
        "false",
        "Allow several processes to listen on the same port.",
        "ports are never shared with another process, and a restart can bind them immediately",
    ),
    ignored(
        "socket-reuse-address",
        BOOL,
        "false",
        "Allow binding to an address in the TIME_WAIT state.",
        "address reuse is always enabled",
    ),
    ignored(
        "raft-read-timeout",
        DURATION,
        "5s",
        "Read timeout for peer connections.",
        "heartbeats detect broken peer connections",
    ),
    ignored(
        "raft-write-timeout",
        DURATION,
        "5s",
        "Write timeout for peer connections.",
        "heartbeats detect broken peer connections",
    ),
    ignored(
        "memory-mlock",
        BOOL,
        "false",
        "Lock the database pages in memory.",
        "it would only affect performance, and would lock the whole file, including free pages",
        aliases=("experimental-memory-mlock",),
    ),
    ignored(
        "bootstrap-defrag-threshold-megabytes",
        INT,
        "0",
        "Defragment at startup if that frees at least this many megabytes.",
        "free pages are reused; run a defragmentation to shrink the file",
        aliases=("experimental-bootstrap-defrag-threshold-megabytes",),
    ),
    implemented(
        "max-learners",
        INT,
        "1",
        "Maximum number of learners in the cluster.",
        aliases=("experimental-max-learners",),
    ),
    implemented(
        "learner-serves-clients",
        BOOL,
        "false",
        "Serve all client requests while this member is a learner.",
        is_extension=True,
    ),
    implemented(
        "learner-max-staleness",
        DURATION,
        "1m",
        "Maximum time for which a learner or a voter keeps authorizing users and API keys without "
        "contact with the leader. The minimum is 1s, and 0 disables the limit.",
        is_extension=True,
    ),
    implemented(
        "wait-cluster-ready-timeout",
        DURATION,
        "5s",
        "Maximum time to wait for a leader before accepting clients anyway.",
        aliases=("experimental-wait-cluster-ready-timeout",),
    ),
)

_CLUSTERING = (
    implemented(
        "initial-advertise-peer-urls",
        LIST,
        "http://localhost:2380",
        "Peer URLs of this member to advertise to the rest of the cluster.",
    ),
    implemented(
        "initial-cluster",
        TEXT,
        "default=http://localhost:2380",
        "Initial members, as name=url,name=url. Used only with a new data directory.",
    ),
    implemented(
        "initial-cluster-state",
        TEXT,
        "new",
        "Initial cluster state: `new` to bootstrap a cluster, or `existing` to join a cluster to "
        "which this member has been added.",
    ),
    implemented(
        "initial-cluster-token",
        TEXT,
        "etcd-cluster",
        "Token that distinguishes clusters bootstrapped with the same addresses.",
    ),
    implemented(
        "advertise-client-urls",
        LIST,
        "http://localhost:2379",
        "Client URLs of this member to advertise. Required if listen-client-urls is set.",
    ),
    implemented(
        "strict-reconfig-check",
        BOOL,
        "true",
        "Reject membership changes that would cause a loss of quorum.",
    ),
    unsupported("discovery-token", TEXT, "", "Token for cluster discovery.", _NO_DISCOVERY),
    unsupported(
        "discovery-endpoints",
        LIST,
        "",
        "Endpoints of the cluster discovery service.",
        _NO_DISCOVERY,
    ),
    unsupported("discovery-srv", TEXT, "", "DNS domain for cluster discovery.", _NO_DISCOVERY),
    unsupported(
        "discovery-srv-name", TEXT, "", "DNS name suffix for cluster discovery.", _NO_DISCOVERY
    ),
    unsupported("discovery", TEXT, "", "Discovery URL (etcd 3.5 and earlier).", _NO_DISCOVERY),
    *(
        unsupported(f"discovery-{name}", kind, default, f"{what} for discovery.", _NO_DISCOVERY)
        for name, kind, default, what in (
            ("insecure-transport", BOOL, "true", "Connect without TLS"),
            ("insecure-skip-tls-verify", BOOL, "false", "Skip certificate verification"),
            ("cert", TEXT, "", "Client certificate"),
            ("key", TEXT, "", "Private key"),
            ("cacert", TEXT, "", "CA bundle"),
            ("user", TEXT, "", "User name"),
            ("password", TEXT, "", "Password"),
        )
    ),
    ignored(
        "discovery-dial-timeout",
        DURATION,
        "2s",
        "Dial timeout for cluster discovery.",
        _DISCOVERY_UNUSED,
    ),
    ignored(
        "discovery-request-timeout",
        DURATION,
        "5s",
        "Request timeout for cluster discovery.",
        _DISCOVERY_UNUSED,
    ),
    ignored(
        "discovery-keepalive-time",
        DURATION,
        "2s",
        "Keepalive interval for cluster discovery.",
        _DISCOVERY_UNUSED,
    ),
    ignored(
        "discovery-keepalive-timeout",
        DURATION,
        "6s",
        "Keepalive timeout for cluster discovery.",
        _DISCOVERY_UNUSED,
    ),
    ignored(
        "discovery-fallback",
        TEXT,
        "proxy",
        "Behavior when discovery fails (etcd 3.5).",
        _DISCOVERY_UNUSED,
        choices=("exit", "proxy"),
    ),
    ignored("discovery-proxy", TEXT, "", "HTTP proxy for discovery (etcd 3.5).", _DISCOVERY_UNUSED),
    implemented(
        "auto-compaction-mode", TEXT, "periodic", "Automatic compaction mode: periodic or revision."
    ),
    implemented(
        "auto-compaction-retention",
        TEXT,
        "0",
        "History to retain in automatic compaction: hours or a duration in periodic mode, or a "
        "number of revisions in revision mode. 0 disables compaction by age or count.",
    ),
    implemented(
        "auto-compaction-quota-percent",
        INT,
        "100",
        "Percentage of the space left by live data in the quota that the history may use. Beyond "
        "that, the oldest revisions are compacted, regardless of the retention. 100 keeps the "
        "history until writes need its space, values from 1 to 90 keep less, and 0 disables "
        "compaction by size.",
        is_extension=True,
    ),
    implemented(
        "auto-defrag",
        BOOL,
        "true",
        "Defragment this member when its store has many free pages and all members are healthy.",
        is_extension=True,
    ),
    implemented(
        "compaction-batch-limit",
        INT,
        "1000",
        "Maximum number of revisions removed in one compaction batch.",
        aliases=("experimental-compaction-batch-limit",),
    ),
    implemented(
        "compaction-sleep-interval",
        DURATION,
        "10ms",
        "Delay between compaction batches.",
        aliases=("experimental-compaction-sleep-interval",),
    ),
    implemented(
        "watch-progress-notify-interval",
        DURATION,
        "10m",
        "Interval between progress notifications on an idle watch.",
        aliases=("experimental-watch-progress-notify-interval",),
    ),
    ignored(
        "downgrade-check-time",
        DURATION,
        "5s",
        "Interval between downgrade status checks.",
        "the storage format has only one version, so downgrades need no checks",
        aliases=("experimental-downgrade-check-time",),
    ),
    ignored(
        "v2-deprecation",
        TEXT,
        "write-only",
        "Deprecation stage of the v2 store.",
        _NO_V2,
        choices=("not-yet", "write-only", "write-only-drop-data", "gone"),
    ),
    unsupported("enable-v2", BOOL, "false", "Serve the v2 API.", _NO_V2),
    unsupported("proxy", TEXT, "off", "Run as a v2 proxy.", _NO_V2),
    ignored(
        "proxy-failure-wait",
        INT,
        "5000",
        "Time for which the v2 proxy avoids a failed endpoint.",
        _NO_V2,
    ),
    ignored(
        "proxy-refresh-interval", INT, "30000", "Endpoint refresh interval of the v2 proxy.", _NO_V2
    ),
    ignored("proxy-dial-timeout", INT, "1000", "Dial timeout of the v2 proxy.", _NO_V2),
    ignored("proxy-write-timeout", INT, "5000", "Write timeout of the v2 proxy.", _NO_V2),
    ignored("proxy-read-timeout", INT, "0", "Read timeout of the v2 proxy.", _NO_V2),
)

_OBSERVABILITY = (
    implemented(
        "metrics",
        TEXT,
        "basic",
        "Level of detail of metrics: `basic`, or `extensive` to add gRPC latency histograms.",
    ),
    implemented(
        "metrics-with-names",
        BOOL,
        "false",
        "Label usage metrics with the names of users, roles, namespaces and prefixes even while "
        "authentication is enabled. Anyone who can reach /metrics can then read them.",
        is_extension=True,
    ),
    ignored(
        "enable-pprof",
        BOOL,
        "false",
        "Serve Go's pprof profiling endpoints.",
        "kvstore is not written in Go",
    ),
    implemented(
        "logger", TEXT, "zap", "Logger to use. Only zap (structured logging) is supported."
    ),
    implemented("log-level", TEXT, "info", "Log level: debug, info, warn, error, panic or fatal."),
    implemented(
        "log-format",
        TEXT,
        "json",
        "Log format: json (one object per line) or console (human-readable).",
    ),
    implemented(
        "log-outputs", LIST, "default", "Log destinations: stderr (default), stdout, or file paths."
    ),
    implemented(
        "enable-log-rotation",
        BOOL,
        "false",
        "Rotate the log file when it reaches its maximum size.",
    ),
    implemented(
        "log-rotation-config-json",
        TEXT,
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        "Log rotation settings. maxsize: file size in MB; maxage: days to retain a file; "
        "maxbackups: number of files to retain (0: all).",
    ),
    ignored(
        "warning-apply-duration",
        DURATION,
        "100ms",
        "Log applies that take longer than this.",
        "the threshold is fixed; etcd_server_slow_apply_total counts applies over 100 ms",
        aliases=("experimental-warning-apply-duration",),
    ),
    implemented(
        "warning-unary-request-duration",
        DURATION,
        "300ms",
        "Log requests of any API that take longer than this. Requests that are meant to wait, such "
        "as blocking queries, are not logged.",
        aliases=("experimental-warning-unary-request-duration",),
    ),
)

_SAFETY = (
    implemented(
        "corrupt-check-time",
        DURATION,
        "0",
        "Interval between corruption checks, which compare the data hashes of all members. 0 "
        "disables them.",
        aliases=("experimental-corrupt-check-time",),
    ),
    implemented(
        "compact-hash-check-time",
        DURATION,
        "1m",
        "Interval between corruption checks while the CompactHashCheck gate is enabled. If "
        "corrupt-check-time is also set, the shorter interval applies.",
        aliases=("experimental-compact-hash-check-time",),
    ),
    implemented("feature-gates", LIST, "", "Feature gates to set, as Name=true,Name=false."),
    implemented(
        "force-new-cluster",
        BOOL,
        "false",
        "Force this member to form a new one-member cluster. Takes effect only once.",
    ),
    implemented(
        "unsafe-no-fsync", BOOL, "false", "Disable fsync. For testing only: data may be lost."
    ),
    implemented(
        "config-file",
        TEXT,
        "",
        "Path to a YAML configuration file, which overrides flags and environment variables.",
    ),
    implemented("version", BOOL, "false", "Print the version and exit."),
    implemented(
        "stop-on-stdin-eof",
        BOOL,
        "false",
        "Stop when standard input is closed, which ties the server's lifetime to its parent "
        "process.",
        is_extension=True,
    ),
)

# ---- security flags -----------------------------------------------------------------------------
# TLS, browser access, authentication and secrets.


_NO_OWN_CALLS = "the server does not connect to itself, so it needs no client certificate"

TLS_FLAGS: tuple[Flag, ...] = (
    implemented("cert-file", TEXT, "", "Path to the TLS certificate (PEM) for client connections."),
    implemented("key-file", TEXT, "", "Path to the private key for --cert-file."),
    implemented(
        "trusted-ca-file",
        TEXT,
        "",
        "Path to the CA bundle for verifying client certificates. If set, every client must "
        "present one.",
    ),
    implemented(
        "client-cert-auth",
        BOOL,
        "false",
        "Require client certificates, and use their common name (CN) as the user name.",
    ),
    implemented(
        "allow-plaintext",
        LIST,
        "",
        "Listeners that may serve other hosts without TLS while client certificates are required, "
        "such as listen-dns,listen-consul. Their clients need no certificate, so enable "
        "authentication.",
        is_extension=True,
    ),
    ignored(
        "client-cert-file",
        TEXT,
        "",
        "Path to the certificate for connections to the server's own client port.",
        _NO_OWN_CALLS,
    ),
    ignored(
        "client-key-file",
        TEXT,
        "",
        "Path to the private key for --client-cert-file.",
        _NO_OWN_CALLS,
    ),
    implemented(
        "client-crl-file",
        TEXT,
        "",
        "Path to the revocation list (CRL, as PEM or DER) for client certificates.",
    ),
    implemented(
        "client-cert-allowed-hostname",
        LIST,
        "",
        "Allowed host names. A client certificate must be valid for one of them.",
    ),
    implemented(
        "client-cert-allowed-cn",
        LIST,
        "",
        "Allowed common names (CN) of client certificates. etcd supports this only in its "
        "configuration file.",
        is_extension=True,
    ),
    implemented(
        "auto-tls",
        BOOL,
        "false",
        "Generate a self-signed certificate for client connections if none is configured.",
    ),
    implemented(
        "self-signed-cert-validity", INT, "1", "Validity of self-signed certificates in years."
    ),
    implemented(
        "peer-cert-file", TEXT, "", "Path to the TLS certificate (PEM) for peer connections."
    ),
    implemented("peer-key-file", TEXT, "", "Path to the private key for --peer-cert-file."),
    implemented(
        "peer-trusted-ca-file",
        TEXT,
        "",
        "Path to the CA bundle for verifying peer certificates. If set, every peer must present "
        "one.",
    ),
    implemented("peer-client-cert-auth", BOOL, "false", "Require certificates from peers."),
    implemented(
        "peer-client-cert-file",
        TEXT,
        "",
        "Path to the certificate for outgoing peer connections (default: --peer-cert-file).",
    ),
    implemented(
        "peer-client-key-file", TEXT, "", "Path to the private key for --peer-client-cert-file."
    ),
    implemented(
        "peer-auto-tls",
        BOOL,
        "false",
        "Generate a self-signed peer certificate if none is configured. This encrypts peer "
        "traffic, but does not authenticate peers.",
    ),
    implemented(
        "peer-allow-unauthenticated",
        BOOL,
        "false",
        "Accept peers without certificates even if clients need authentication or certificates. "
        "Any host that can reach a peer port then has full access.",
        is_extension=True,
    ),
    implemented(
        "peer-crl-file",
        TEXT,
        "",
        "Path to the revocation list (CRL, as PEM or DER) for peer certificates.",
    ),
    implemented(
        "peer-cert-allowed-cn",
        LIST,
        "",
        "Allowed common names (CN) of peer certificates.",
    ),
    implemented(
        "peer-cert-allowed-hostname",
        LIST,
        "",
        "Allowed host names. A peer certificate must be valid for one of them.",
    ),
    implemented(
        "peer-skip-client-san-verification",
        BOOL,
        "false",
        "Skip checking that a peer's certificate is valid for the address it connects from.",
        aliases=("experimental-peer-skip-client-san-verification",),
    ),
    implemented("cipher-suites", LIST, "", "Allowed TLS 1.2 cipher suites, by their Go names."),
    ignored(
        "listen-curve-preferences",
        LIST,
        "",
        "Allowed TLS key exchange mechanisms.",
        "OpenSSL's secure defaults are used",
    ),
    implemented("tls-min-version", TEXT, "TLS1.2", "Minimum TLS version."),
    implemented("tls-max-version", TEXT, "", "Maximum TLS version (default: no limit)."),
)


WEB_FLAGS = (
    implemented(
        "cors",
        FlagType.LIST,
        "",
        "Origins whose web pages may read, write and open WebSockets. * allows all.",
    ),
    implemented(
        "host-whitelist",
        FlagType.LIST,
        "",
        "Host names and addresses that plaintext HTTP requests may use. * allows all. By default, "
        "the member accepts the names that are safe from DNS rebinding.",
    ),
    implemented(
        "http-writes",
        FlagType.BOOL,
        "false",
        "While authentication is disabled, accept writes through the web UI and `/api/v1/` from "
        "any host instead of only from this one.",
        is_extension=True,
    ),
)


LOGIN_FLAGS: tuple[Flag, ...] = (
    implemented(
        "auth-token",
        TEXT,
        "simple",
        "Type of token that a login returns: simple, or a JWT as in "
        "jwt,sign-method=ES256,priv-key=FILE.",
    ),
    implemented("auth-token-ttl", INT, "300", "Idle timeout of simple tokens in seconds."),
    implemented("bcrypt-cost", INT, "10", "Cost of bcrypt password hashing, from 4 to 31."),
    implemented(
        "root-password-file",
        TEXT,
        "",
        "Path to a file with the initial password of the user root. If authentication has never "
        "been enabled, the member enables it before it serves clients. You can set "
        "KVSTORE_ROOT_PASSWORD instead.",
        is_extension=True,
    ),
    implemented(
        "secrets-key-file",
        TEXT,
        "",
        "Path to the encryption keys for stored secrets, one per line. The first key encrypts new "
        "secrets.",
        is_extension=True,
    ),
)


# ---- DNS and health checks (not in etcd) ---------------------------------------------------------


DNS_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-dns",
        LIST,
        "",
        "Addresses on which to serve DNS over UDP and TCP, such as 127.0.0.1:8600.",
        is_extension=True,
    ),
    implemented(
        "dns-zone",
        TEXT,
        "kv.local",
        "DNS zone for services: <service>.<namespace>.svc.<zone>.",
        is_extension=True,
    ),
    implemented(
        "dns-ttl",
        DURATION,
        "5s",
        "Maximum TTL of DNS records, in whole seconds.",
        is_extension=True,
    ),
    implemented(
        "dns-consul-domain",
        TEXT,
        "consul",
        "Domain for Consul-style names: <service>.service.<domain>. Empty disables them.",
        is_extension=True,
    ),
    implemented(
        "datacenter",
        TEXT,
        "dc1",
        "Datacenter name of this cluster.",
        is_extension=True,
    ),
    implemented(
        "dns-consul-datacenter",
        TEXT,
        "",
        "Datacenter in Consul-style names (default: --datacenter).",
        is_extension=True,
    ),
    implemented(
        "dns-prefer-zone",
        TEXT,
        "",
        "Availability zone of this member and its DNS clients. Instances in it are listed first.",
        is_extension=True,
    ),
    implemented(
        "dns-user",
        TEXT,
        "",
        "User whose permissions apply to DNS queries while authentication is enabled. Without this "
        "flag, all queries are then rejected.",
        is_extension=True,
    ),
    implemented(
        "dns-mark-truncated",
        BOOL,
        "true",
        "Set the truncation bit on incomplete UDP responses, so that clients retry over TCP. "
        "Disable this for clients that never retry, such as HAProxy.",
        is_extension=True,
    ),
)

CHECK_FLAGS = (
    implemented(
        "enable-agentless-checks",
        FlagType.BOOL,
        "false",
        "Run the HTTP, TCP and gRPC health checks of registered instances on this member.",
        is_extension=True,
    ),
    implemented(
        "check-allow-cidr",
        FlagType.LIST,
        "127.0.0.0/8,::1/128",
        "Networks that agentless checks may connect to.",
        is_extension=True,
    ),
    implemented(
        "check-allow-methods",
        FlagType.LIST,
        "GET,HEAD",
        "HTTP methods that agentless checks may use.",
        is_extension=True,
    ),
)


# ---- the whole table -----------------------------------------------------------------------------

GROUPS: Mapping[str, tuple[Flag, ...]] = MappingProxyType(
    {
        "Member": _MEMBER,
        "Clustering and compaction": _CLUSTERING,
        "Security": (*TLS_FLAGS, *WEB_FLAGS, *LOGIN_FLAGS),
        "Logging and monitoring": _OBSERVABILITY,
        "DNS": DNS_FLAGS,
        "Agentless health checks": CHECK_FLAGS,
        **{title: flags for each in installed() for title, flags in each.flags.items()},
        "Data integrity and process control": _SAFETY,
        "Legacy feature gate flags": gate_flag_table(),
    }
)
"""The flags in the order in which they appear in the help and the documentation."""

FLAGS: tuple[Flag, ...] = tuple(flag for group in GROUPS.values() for flag in group)


FLAGS_BY_NAME: Mapping[str, Flag] = MappingProxyType(
    {name: flag for flag in FLAGS for name in (flag.name, *flag.aliases)}
)
"""All flags by name and alias, without the leading dashes."""


OWN_PREFIX = "KVSTORE_"
ETCD_PREFIX = "ETCD_"


def env_name(name: str, prefix: str = OWN_PREFIX) -> str:
    """Returns the environment variable for a flag, such as `KVSTORE_DATA_DIR` for `data-dir`."""
    return prefix + name.upper().replace("-", "_")


assert len(FLAGS_BY_NAME) == sum(1 + len(flag.aliases) for flag in FLAGS), "duplicate flag name"
assert all(flag.reason for flag in FLAGS if flag.kind is not FlagSupport.IMPLEMENTED)
