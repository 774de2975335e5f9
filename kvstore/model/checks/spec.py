"""Health check definitions: the probe, its interval and its thresholds. Performs no I/O.

An instance stores them in its `checks` field, in the JSON form of the protobuf message `Check`:

    {"name": "ready", "http": {"url": "/healthz", "method": "GET", "headers": {},
     "expected_statuses": []}, "interval_ms": 10000, "timeout_ms": 2000,
     "healthy_after": 1, "unhealthy_after": 3}

Each has exactly one of `http`, `tcp` {"target"} and `grpc` {"target", "service"}. The fields in
`fields.OPTIONAL_PROBE_FIELDS`, and `degraded_after`, are omitted unless set. Command and TTL file
checks deliberately have no JSON form: they access the host, so they must come from its own command
line or configuration file, never from the registry.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit

from kvstore.model import fields
from kvstore.model.checks import limits


class BadCheckError(ValueError):
    """A check is invalid. The message is shown to the user."""


@dataclass(frozen=True, slots=True)
class HttpProbe:
    """An HTTP request whose status code determines the result."""

    url: str
    """A URL, or a path on the instance's address and main port. A URL with only a port, such as
    `http://:8080/`, uses the instance's address."""
    method: str = "GET"
    headers: Mapping[str, str] = field(default_factory=dict)
    expected: tuple[int, ...] = ()
    """Status codes that pass. If empty, 200 to 299 pass and 429 is a warning."""
    follow: bool = False
    """Whether to follow redirects instead of treating them as the result."""
    tls_server_name: str = ""
    """The name to verify in the server's certificate. Defaults to the target host."""
    tls_skip_verify: bool = False
    """Whether to accept any certificate."""
    body: str = ""
    """The request body, sent as UTF-8."""

    @property
    def expected_statuses(self) -> tuple[int, ...]:
        """Alias of `expected` under its JSON name."""
        return self.expected

    @property
    def follow_redirects(self) -> bool:
        """Alias of `follow` under its JSON name."""
        return self.follow


@dataclass(frozen=True, slots=True)
class TcpProbe:
    """Passes if a TCP connection, and the TLS handshake if enabled, succeeds."""

    target: str = ""
    """`host:port`, or `:port` on the instance's address. Defaults to its main port."""
    use_tls: bool = False
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    """The TLS fields are as in `HttpProbe`."""


@dataclass(frozen=True, slots=True)
class GrpcProbe:
    """A call to `grpc.health.v1.Health/Check`."""

    target: str = ""
    """As in `TcpProbe`."""
    service: str = ""
    use_tls: bool = False
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    """The TLS fields are as in `HttpProbe`."""


@dataclass(frozen=True, slots=True)
class CommandProbe:
    """A command whose exit code determines the result: 0 passes, 1 is a warning, any other is
    critical."""

    argv: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class TtlProbe:
    """A file that the application must touch, or write its status to, at least every `ttl_s`."""

    path: str
    ttl_s: float


type Probe = HttpProbe | TcpProbe | GrpcProbe | CommandProbe | TtlProbe
_KINDS: Final[Mapping[type, str]] = {
    HttpProbe: "http",
    TcpProbe: "tcp",
    GrpcProbe: "grpc",
    CommandProbe: "cmd",
    TtlProbe: "ttl",
}


@dataclass(frozen=True, slots=True)
class Check:
    """A health check of an instance."""

    probe: Probe
    name: str = ""
    """Defaults to the probe's kind."""
    interval_s: float = limits.DEFAULT_INTERVAL_S
    """Time between the starts of consecutive probes."""
    timeout_s: float = limits.DEFAULT_TIMEOUT_S
    healthy_after: int = limits.DEFAULT_HEALTHY_AFTER
    """Consecutive successes required to become healthy."""
    unhealthy_after: int = limits.DEFAULT_UNHEALTHY_AFTER
    """Consecutive failures required to become unhealthy."""
    degraded_after: int = 0
    """Consecutive failures after which a healthy check is degraded; 0 means never."""

    @property
    def kind(self) -> str:
        """The probe type: http, tcp, grpc, cmd or ttl."""
        return _KINDS[type(self.probe)]

    @property
    def title(self) -> str:
        """The name that identifies the check within its instance."""
        return self.name or self.kind


def sets_tls(check: Check) -> bool:
    """Returns whether the check has TLS settings that members of older versions would ignore.

    Settings that apply only after a redirect from http to https are excluded: older members accept
    these too, and still verify certificates.
    """
    probe = check.probe
    if isinstance(probe, HttpProbe):
        settings = probe.tls_server_name or probe.tls_skip_verify
        return bool(settings) and split_url(probe.url).scheme == "https"
    return isinstance(probe, TcpProbe | GrpcProbe) and probe.use_tls


def is_extended(check: Check) -> bool:
    """Returns whether the check has settings that were added after the TLS settings. Members of
    older versions would ignore or reject them."""
    address = explicit_address(check.probe)
    return bool(
        check.degraded_after
        or check.interval_s > limits.LEGACY_INTERVAL_MAX_S
        or (isinstance(check.probe, HttpProbe) and check.probe.body)
        or (address is not None and not address[0])
    )


def explicit_address(probe: Probe) -> tuple[str, int] | None:
    """Returns the host and port that a probe specifies, if any. An empty host stands for the
    instance's address. Raises `BadCheckError`."""
    if isinstance(probe, HttpProbe) and (parts := split_url(probe.url)).scheme:
        return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    if not isinstance(probe, TcpProbe | GrpcProbe) or not probe.target:
        return None
    if probe.target.rfind(":") == 0:
        return "", _port(probe.target)
    return host_and_port(probe.target)


# ---- validation ----------------------------------------------------------------------------------

_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""An HTTP token: a method or a header name."""
_HOST_NAME: Final = re.compile(r"(?=.{1,253}$)[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
RESERVED_HEADERS: Final = frozenset(("content-length", "transfer-encoding", "connection"))
SECRETS_HEADER: Final = "Kvstore-Encrypted"
"""Holds a probe's encrypted secrets, and is never sent (see `kvstore.registry.health.secrets`)."""


def validate(check: Check, *, interval_min_s: float = limits.INTERVAL_MIN_S) -> Check:
    """Returns the check if it is valid, and otherwise raises `BadCheckError`."""
    try:
        _validate_times(check, interval_min_s)
        match check.probe:
            case HttpProbe() as http:
                _validate_http(http)
            case TcpProbe() | GrpcProbe():
                explicit_address(check.probe)
                _validate_tls(check.probe, uses_tls=check.probe.use_tls)
                if isinstance(check.probe, GrpcProbe):
                    _printable("service", check.probe.service)
            case CommandProbe(argv):
                if not argv or not argv[0]:
                    raise BadCheckError("command is empty")
                if len(argv) > limits.ARGUMENTS_MAX or any("\0" in each for each in argv):
                    raise BadCheckError("command has too many arguments or contains a NUL byte")
            case TtlProbe(path, ttl_s):
                if not path or "\0" in path or ttl_s <= 0:
                    raise BadCheckError("a TTL check requires a file and a positive TTL")
    except BadCheckError as error:
        raise BadCheckError(f"check {check.title!r:.80}: {error}") from None
    return check


def distinct(checks: Iterable[Check]) -> tuple[Check, ...]:
    """Gives unnamed checks unique titles, such as http and http-2. Raises `BadCheckError` for
    duplicate names."""
    found: list[Check] = []
    titles: set[str] = set()
    for check in checks:
        number = 1
        named = check
        while not check.name and named.title in titles:
            number += 1
            named = replace(check, name=f"{check.kind}-{number}")
        if named.title in titles:
            raise BadCheckError(f"duplicate check name {named.title!r:.80}")
        titles.add(named.title)
        found.append(named)
    return tuple(found)


def _validate_times(check: Check, interval_min_s: float) -> None:
    if len(check.name) > limits.NAME_CHARS_MAX or not check.title.isprintable():
        raise BadCheckError(f"name must be at most {limits.NAME_CHARS_MAX} printable characters")
    if not interval_min_s <= check.interval_s <= limits.INTERVAL_MAX_S:
        raise BadCheckError(
            f"invalid interval {check.interval_s:.15g} s: must be between {interval_min_s:g} s and "
            f"{limits.INTERVAL_MAX_S:g} s"
        )
    if not limits.TIMEOUT_MIN_S <= check.timeout_s <= limits.TIMEOUT_MAX_S:
        raise BadCheckError(
            f"invalid timeout {check.timeout_s:.15g} s: must be between {limits.TIMEOUT_MIN_S:g} s "
            f"and {limits.TIMEOUT_MAX_S:g} s"
        )
    for what, number in (
        ("healthy_after", check.healthy_after),
        ("unhealthy_after", check.unhealthy_after),
    ):
        if not 1 <= number <= limits.THRESHOLD_MAX:
            raise BadCheckError(
                f"invalid {what} {number}: must be between 1 and {limits.THRESHOLD_MAX}"
            )
    if not 0 <= check.degraded_after < check.unhealthy_after:
        raise BadCheckError(
            f"invalid degraded_after {check.degraded_after}: must be at least 0 and less than "
            f"unhealthy_after ({check.unhealthy_after})"
        )


def _validate_http(probe: HttpProbe) -> None:
    _printable("URL", probe.url)
    if " " in probe.url or not probe.url.isascii():
        raise BadCheckError(
            f"URL {probe.url!r:.80} contains a space or non-ASCII character that must be escaped"
        )
    parts = split_url(probe.url)
    if parts.scheme and not parts.hostname and not parts.port:
        raise BadCheckError(f"URL {probe.url!r:.80} has no host")
    if parts.username is not None or parts.password is not None:
        raise BadCheckError("URL must not contain a user name or password; use a header")
    if not _TOKEN.fullmatch(probe.method):
        raise BadCheckError(f"invalid HTTP method {probe.method!r:.40}")
    # Encrypted secrets were within the limits before, and are validated again when decrypted.
    headers = {name: value for name, value in probe.headers.items() if name != SECRETS_HEADER}
    size = sum(len(name) + len(value) for name, value in headers.items())
    if len(headers) > limits.HEADERS_MAX or size > limits.HEADERS_BYTES_MAX:
        raise BadCheckError(
            f"headers exceed the limit of {limits.HEADERS_MAX} headers or "
            f"{limits.HEADERS_BYTES_MAX} bytes"
        )
    for name, value in headers.items():
        if not _TOKEN.fullmatch(name) or name.lower() in RESERVED_HEADERS:
            raise BadCheckError(f"header {name!r:.40} cannot be set")
        _printable(f"header {name}", value)
    try:
        body_bytes = len(probe.body.encode())
    except UnicodeEncodeError:
        raise BadCheckError("body is not valid Unicode") from None
    if body_bytes > limits.BODY_BYTES_MAX:
        raise BadCheckError(f"body has {body_bytes} bytes (limit {limits.BODY_BYTES_MAX})")
    for status in probe.expected:
        if not 100 <= status <= 599:
            raise BadCheckError(f"invalid expected status {status}: must be between 100 and 599")
    _validate_tls(probe, uses_tls=parts.scheme == "https" or probe.follow)


def _validate_tls(probe: HttpProbe | TcpProbe | GrpcProbe, *, uses_tls: bool) -> None:
    name = probe.tls_server_name
    if not uses_tls and (name or probe.tls_skip_verify):
        raise BadCheckError(
            "tls_server_name and tls_skip_verify require TLS; use an https URL or set use_tls"
        )
    if name and not _HOST_NAME.fullmatch(name):
        try:
            ipaddress.ip_address(name)
        except ValueError:
            raise BadCheckError(
                f"invalid tls_server_name {name!r:.80}: expected a host name"
            ) from None


def split_url(url: str) -> SplitResult:
    """Splits an HTTP check's URL into its components. Raises `BadCheckError`."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise BadCheckError(f"invalid URL {url!r:.80}: {error}") from None
    if port == 0:
        raise BadCheckError(f"invalid URL {url!r:.80}: port 0 is not allowed")
    if parts.scheme not in ("http", "https") and not (
        url.startswith("/") and not parts.scheme and not parts.netloc
    ):
        raise BadCheckError(
            f"{url!r:.80} is neither an http or https URL nor a path such as /healthz"
        )
    return parts


def _printable(what: str, text: str) -> None:
    if len(text) > limits.TEXT_CHARS_MAX or not text.isprintable():
        raise BadCheckError(f"{what} must be at most {limits.TEXT_CHARS_MAX} printable characters")


def host_and_port(target: str) -> tuple[str, int]:
    """Parses `host:port` or `[v6]:port`. Raises `BadCheckError`."""
    host, colon, _ = target.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise BadCheckError(
            f"{target!r:.80} is not host:port; write an IPv6 address as [address]:port"
        )
    if not colon or not host or not re.fullmatch(r"[!-~]+", host) or set(host) & set("/@[]"):
        raise BadCheckError(f"{target!r:.80} is not host:port")
    return host, _port(target)


def _port(target: str) -> int:
    port = target.rpartition(":")[2]
    if not re.fullmatch(r"[0-9]{1,5}", port) or not 1 <= int(port) <= 65_535:
        raise BadCheckError(f"invalid port in {target!r:.80}: must be between 1 and 65535")
    return int(port)


# ---- JSON ----------------------------------------------------------------------------------


def to_json(check: Check) -> dict[str, Any]:
    """Returns the JSON form of a check. Raises `BadCheckError` if the cluster cannot run its
    kind."""
    if check.kind not in fields.PROBES:
        raise BadCheckError(f"a {check.kind} check can run only in an agent")
    interval_ms, timeout_ms = round(check.interval_s * 1000), round(check.timeout_s * 1000)
    return fields.check_to_json(check, check.kind, check.probe, interval_ms, timeout_ms)


def check_from_json(raw: Any) -> Check:
    """Parses the output of `to_json`. Zero or missing fields take their defaults. Raises
    `BadCheckError`."""
    if not isinstance(raw, dict):
        raise BadCheckError("a check must be an object")
    kinds = [kind for kind in ("http", "tcp", "grpc") if raw.get(kind) is not None]
    if len(kinds) != 1:
        raise BadCheckError("a check needs exactly one of http, tcp and grpc")
    probe = raw[kinds[0]]
    if not isinstance(probe, dict):
        raise BadCheckError(f"{kinds[0]} must be an object")
    interval_s = _of(int, raw, "interval_ms") / 1000 or limits.DEFAULT_INTERVAL_S
    timeout_s = _of(int, raw, "timeout_ms") / 1000
    return validate(
        Check(
            probe=_probe_from_json(kinds[0], probe),
            name=_of(str, raw, "name"),
            interval_s=interval_s,
            timeout_s=timeout_s or min(limits.DEFAULT_TIMEOUT_S, interval_s),
            healthy_after=_of(int, raw, "healthy_after") or limits.DEFAULT_HEALTHY_AFTER,
            unhealthy_after=_of(int, raw, "unhealthy_after") or limits.DEFAULT_UNHEALTHY_AFTER,
            degraded_after=_of(int, raw, "degraded_after"),
        )
    )


def _probe_from_json(kind: str, raw: dict[str, Any]) -> Probe:
    tls_server_name = _of(str, raw, "tls_server_name")
    tls_skip_verify = _of(bool, raw, "tls_skip_verify")
    if kind != "http":
        target, use_tls = _of(str, raw, "target"), _of(bool, raw, "use_tls")
        if kind == "tcp":
            return TcpProbe(target, use_tls, tls_server_name, tls_skip_verify)
        service = _of(str, raw, "service")
        return GrpcProbe(target, service, use_tls, tls_server_name, tls_skip_verify)
    headers = raw.get("headers") or {}
    expected = raw.get("expected_statuses") or []
    if not isinstance(headers, dict) or not all(isinstance(v, str) for v in headers.values()):
        raise BadCheckError("headers must be an object with string values")
    if not isinstance(expected, list) or not all(type(status) is int for status in expected):
        raise BadCheckError("expected_statuses must be a list of numbers")
    return HttpProbe(
        url=_of(str, raw, "url"),
        method=_of(str, raw, "method") or "GET",
        headers=headers,
        expected=tuple(expected),
        follow=raw.get("follow_redirects") is True,
        tls_server_name=tls_server_name,
        tls_skip_verify=tls_skip_verify,
        body=_of(str, raw, "body"),
    )


_TYPE_NAMES: Final[Mapping[type, str]] = {bool: "true or false", str: "a string", int: "an integer"}


def _of[T](kind: type[T], raw: dict[str, Any], name: str) -> T:
    """Returns a field of the given type, or the type's zero value if it is missing."""
    found = raw.get(name) or kind()
    if type(found) is not kind:
        raise BadCheckError(f"{name} must be {_TYPE_NAMES[kind]}")
    return found
