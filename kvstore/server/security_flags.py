"""The security flags: TLS, browser access, authentication and secrets."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, ignored, implemented

TEXT, BOOL, INT, LIST = FlagType.TEXT, FlagType.BOOL, FlagType.INT, FlagType.LIST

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
        "*",
        "Origins allowed to make cross-origin (CORS) requests. * allows all.",
    ),
    implemented(
        "host-whitelist", FlagType.LIST, "*", "Host names accepted in HTTP requests. * allows all."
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
        "auth-token", TEXT, "simple", "Type of authentication token: simple, or jwt,sign-method=..."
    ),
    implemented("auth-token-ttl", INT, "300", "Idle timeout of simple tokens in seconds."),
    implemented("bcrypt-cost", INT, "10", "Cost of bcrypt password hashing, from 4 to 31."),
    implemented(
        "secrets-key-file",
        TEXT,
        "",
        "Path to the encryption keys for stored secrets, one per line. The first key encrypts new "
        "secrets.",
        is_extension=True,
    ),
)
