"""Runs a single HTTP, TCP, gRPC, command or TTL file probe and returns its result."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import errno
import os
import signal
import ssl
import time
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, urljoin

from kvstore.base.async_import import load
from kvstore.base.network.name_lookups import try_addresses
from kvstore.base.network.tls_contexts import new_context, web_context
from kvstore.base.tasks import shielded
from kvstore.model.checks import limits
from kvstore.model.checks.grpc_health import PROTOCOL, GrpcStatusError, NotGrpcError, check_health
from kvstore.model.checks.spec import (
    SECRETS_HEADER,
    BadCheckError,
    Check,
    CommandProbe,
    GrpcProbe,
    HttpProbe,
    Probe,
    TcpProbe,
    TtlProbe,
    explicit_address,
    split_url,
)
from kvstore.model.checks.target_policy import TargetError, TargetPolicy
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict, truncate_output

_USER_AGENT = "kvstore-check"
_TOO_MANY_REQUESTS = 429
_REDIRECTS = (301, 302, 303, 307, 308)
_REDIRECTS_TO_GET = (301, 302, 303)
_PUBLIC_HEADERS = ("accept", "user-agent")
"""Headers that are also sent after a redirect to another origin."""
_PORTS = {"http": 80, "https": 443}
_HTTP = "http/1.1"
"""ALPN protocol ID."""


class Target(NamedTuple):
    """The instance's address and main port, used by checks that specify no host."""

    address: str
    port: int


def address_of(probe: Probe, target: Target) -> Target:
    """Returns the host and port to which a probe connects."""
    host, port = explicit_address(probe) or target
    return Target(host or target.address, port)


class _Redirect(NamedTuple):
    status: int
    location: str


class Prober:
    """Runs probes. Shared by all checks in a process, and must be closed."""

    def __init__(self, policy: TargetPolicy | None = None) -> None:
        """`policy` restricts the targets. If it is None, any target is allowed."""
        self._policy = policy or TargetPolicy()
        self._session: Any = None
        self._contexts: dict[tuple[bool, str], ssl.SSLContext] = {}
        """TLS contexts, keyed by whether verification is skipped and by ALPN protocol."""

    async def close(self) -> None:
        """Releases the HTTP session."""
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a check's probe, subject to its timeout. Never raises."""
        try:
            await self._prepare(check.probe)
            async with asyncio.timeout(check.timeout_s):
                return await self._run(check, target)
        except TimeoutError:
            return _critical(f"no response within {check.timeout_s:g} s")
        except (BadCheckError, TargetError) as error:
            return _critical(str(error))
        except OSError as error:
            return _critical(_describe_os_error(error))

    async def _prepare(self, probe: Probe) -> None:
        """Loads libraries and TLS contexts outside the check's timeout. Only the first probe has to
        wait."""
        match probe:
            case HttpProbe(url):
                await load("aiohttp")
                if split_url(url).scheme == "https":
                    await self._context(probe.tls_skip_verify, _HTTP)
            case TcpProbe(use_tls=True):
                await self._context(probe.tls_skip_verify, "")
            case GrpcProbe(use_tls=True):
                await self._context(probe.tls_skip_verify, PROTOCOL)

    async def _run(self, check: Check, target: Target) -> ProbeResult:
        match check.probe:
            case HttpProbe() as http:
                return await self._http(http, target)
            case TcpProbe() as tcp:
                return await self._tcp(tcp, target)
            case GrpcProbe() as grpc:
                return await self._grpc(grpc, target)
            case CommandProbe(argv):
                return _of_exit(*await run_command(argv))
            case TtlProbe(path, ttl_s):
                return _ttl(path, ttl_s)

    # ---- HTTP ------------------------------------------------------------------------------

    async def _http(self, probe: HttpProbe, target: Target) -> ProbeResult:
        current = probe
        for _ in range(limits.REDIRECTS_MAX + 1):
            self._policy.check_request(current)
            result, redirect = await self._http_once(current, target)
            if redirect is None:
                return result
            current = _redirected(current, redirect, target)
        return _critical(f"more than {limits.REDIRECTS_MAX} redirects")

    async def _http_once(
        self, probe: HttpProbe, target: Target
    ) -> tuple[ProbeResult, _Redirect | None]:
        """Sends one request. Returns the result and the redirect to follow, if any."""
        import aiohttp
        from yarl import URL

        if SECRETS_HEADER in probe.headers:
            return _critical("cannot decrypt the check's secrets; register it again"), None
        parts = split_url(probe.url)
        scheme, host, port = _origin(parts, target)
        query = f"?{parts.query}" if parts.query else ""
        path = f"{parts.path or '/'}{query}"
        url_host = f"[{host}]" if ":" in host else host
        defaults = {
            "Host": url_host if port == _PORTS[scheme] else f"{url_host}:{port}",
            "User-Agent": _USER_AGENT,
            "Accept-Encoding": "gzip",
        }
        given = {name.lower() for name in probe.headers}
        headers = {name: text for name, text in defaults.items() if name.lower() not in given}
        headers.update(probe.headers)
        redirect = None
        secure = scheme == "https"
        context = await self._context(probe.tls_skip_verify, _HTTP) if secure else True

        async def attempt(address: str) -> ProbeResult:
            nonlocal redirect
            literal = f"[{address}]" if ":" in address else address
            async with self._http_session().request(
                probe.method,
                URL(f"{scheme}://{literal}:{port}{path}", encoded=True),
                headers=headers,
                data=probe.body.encode() or None,
                skip_auto_headers=("Content-Type",),
                allow_redirects=False,
                ssl=context,
                server_hostname=_server_name(probe, host) if secure else None,
            ) as response:
                body = await read_text(response)
                location = response.headers.get("Location")
                if probe.follow and response.status in _REDIRECTS and location:
                    redirect = _Redirect(response.status, location)
                return _of_status(response.status, response.reason or "", body, probe.expected)

        try:
            return await self._try_addresses(host, port, attempt), redirect
        except aiohttp.ClientConnectorCertificateError as error:
            raise error.certificate_error from None
        except aiohttp.ClientConnectorSSLError as error:
            raise error.os_error from None
        except aiohttp.ClientError as error:
            if isinstance(error, OSError):
                raise
            return _critical(f"invalid HTTP response: {error}"), None

    def _http_session(self) -> Any:
        import aiohttp

        if self._session is None:
            self._session = aiohttp.ClientSession(
                # Use a new connection per probe, because accepting connections is part of being
                # healthy. Each HTTPS request passes its own TLS context.
                connector=aiohttp.TCPConnector(force_close=True, limit=0, ssl=True),
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(),
                auto_decompress=False,
                read_bufsize=limits.OUTPUT_BYTES_MAX,
                trust_env=False,
            )
        return self._session

    # ---- TCP and gRPC ----------------------------------------------------------------------

    async def _tcp(self, probe: TcpProbe, target: Target) -> ProbeResult:
        host, port = address_of(probe, target)

        async def attempt(address: str) -> ProbeResult:
            async with self._connected(probe, address, host, port):
                what = "TLS connections" if probe.use_tls else "connections"
                return ProbeResult(ProbeVerdict.PASSING, f"{host}:{port} accepts {what}")

        return await self._try_addresses(host, port, attempt)

    async def _grpc(self, probe: GrpcProbe, target: Target) -> ProbeResult:
        host, port = address_of(probe, target)
        authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if probe.use_tls and probe.tls_server_name:
            # Proxies route by both SNI and :authority, so use the same name for both, as Go's
            # client does.
            authority = probe.tls_server_name

        async def attempt(address: str) -> ProbeResult:
            async with self._connected(probe, address, host, port, PROTOCOL) as (reader, writer):
                status = await check_health(
                    reader,
                    writer,
                    authority=authority,
                    service=probe.service,
                    secure=probe.use_tls,
                    user_agent=_USER_AGENT,
                )
            verdict = ProbeVerdict.PASSING if status == "SERVING" else ProbeVerdict.CRITICAL
            return ProbeResult(verdict, f"gRPC health: {status}")

        try:
            return await self._try_addresses(host, port, attempt)
        except GrpcStatusError as error:
            return _critical(f"gRPC {error}")
        except NotGrpcError as error:
            return _critical(f"invalid gRPC response: {error}")

    @asynccontextmanager
    async def _connected(
        self, probe: TcpProbe | GrpcProbe, address: str, host: str, port: int, protocol: str = ""
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        """Opens a connection to one of a host's addresses. Raises OSError."""
        context = await self._context(probe.tls_skip_verify, protocol) if probe.use_tls else None
        name = _server_name(probe, host) if probe.use_tls else None
        reader, writer = await asyncio.open_connection(
            address, port, ssl=context, server_hostname=name
        )
        try:
            yield reader, writer
        finally:
            if not writer.is_closing():
                writer.close()
            if context is not None:
                # close_notify has been sent; do not wait for the peer's.
                writer.transport.abort()
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    async def _context(self, skip_verify: bool, protocol: str) -> ssl.SSLContext:
        key = skip_verify, protocol
        if key not in self._contexts:
            # Loading the host's CA certificates is slow.
            self._contexts[key] = await asyncio.to_thread(_make_context, *key)
        return self._contexts[key]

    async def _try_addresses(
        self, host: str, port: int, attempt: Callable[[str], Awaitable[ProbeResult]]
    ) -> ProbeResult:
        """Tries the host's addresses in order until one responds."""
        return await try_addresses(await self._policy.addresses(host, port), attempt)


def _origin(parts: SplitResult, target: Target) -> tuple[str, str, int]:
    """Returns the scheme, host and port of an HTTP check's URL."""
    scheme = parts.scheme or "http"
    port = parts.port or _PORTS[scheme]
    return scheme, parts.hostname or target.address, port if parts.scheme else target.port


def _redirected(probe: HttpProbe, redirect: _Redirect, target: Target) -> HttpProbe:
    """Returns the probe for a redirect. Headers may contain credentials, so they are not sent to
    another origin."""
    status, location = redirect
    before = split_url(probe.url)
    scheme, host, port = _origin(before, target)
    url_host = f"[{host}]" if ":" in host else host
    try:
        url = urljoin(f"{scheme}://{url_host}:{port}{before.path}", location)
    except ValueError:  # such as http://[HOST]/
        url = ""
    if not url or not url.isascii() or not url.isprintable() or " " in url:
        raise BadCheckError(f"cannot follow the redirect to {location!r:.80}")
    same = _origin(split_url(url), target) == (scheme, host, port)
    headers = {
        name: text
        for name, text in probe.headers.items()
        if same or name.lower() in _PUBLIC_HEADERS
    }
    if status in _REDIRECTS_TO_GET:
        probe = replace(probe, method="HEAD" if probe.method == "HEAD" else "GET", body="")
    return replace(probe, url=url, headers=headers)


def _server_name(probe: HttpProbe | TcpProbe | GrpcProbe, host: str) -> str:
    """Returns the name to use for SNI and certificate verification."""
    return (probe.tls_server_name or host).removesuffix(".")


def _make_context(skip_verify: bool, protocol: str) -> ssl.SSLContext:
    if skip_verify:
        context = new_context(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context = web_context()
    if protocol:
        context.set_alpn_protocols([protocol])
    return context


# ---- results -------------------------------------------------------------------------------------


def one_line(text: str) -> str:
    """Converts text to a single printable line of limited length."""
    line = " ".join(text.split())
    line = "".join(each if each.isprintable() else "?" for each in line)
    if len(line) > limits.SUMMARY_CHARS_MAX:
        line = line[: limits.SUMMARY_CHARS_MAX - 1] + "…"
    return line


def _critical(summary: str, output: str = "") -> ProbeResult:
    return ProbeResult(ProbeVerdict.CRITICAL, one_line(summary), output)


def _describe_os_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate verification failed: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS connection failed: {(error.reason or str(error)).replace('_', ' ').lower()}"
    if error.errno is not None and error.errno in errno.errorcode:
        return os.strerror(error.errno).lower()
    return str(error) or type(error).__name__


def _of_status(status: int, reason: str, body: str, expected: Sequence[int]) -> ProbeResult:
    summary = one_line(f"HTTP {status} {reason}")
    if status in (expected or range(200, 300)):
        verdict = ProbeVerdict.PASSING
    elif expected:
        verdict = ProbeVerdict.CRITICAL
        summary += f", expected {' or '.join(map(str, expected))}"
    else:
        verdict = ProbeVerdict.WARNING if status == _TOO_MANY_REQUESTS else ProbeVerdict.CRITICAL
    return ProbeResult(verdict, one_line(summary), body)


def _of_exit(code: int, output: bytes) -> ProbeResult:
    verdict = {0: ProbeVerdict.PASSING, 1: ProbeVerdict.WARNING}.get(code, ProbeVerdict.CRITICAL)
    text = truncate_output(output)
    outcome = f"exit code {code}" if code >= 0 else f"terminated by signal {-code}"
    first = one_line(text.strip().partition("\n")[0])
    return ProbeResult(verdict, one_line(f"{outcome}: {first}" if first else outcome), text)


def _ttl(path: str, ttl_s: float) -> ProbeResult:
    try:
        with open(path, "rb") as file:
            age_s = time.time() - os.fstat(file.fileno()).st_mtime
            content = file.read(limits.OUTPUT_BYTES_MAX)
    except FileNotFoundError:
        return _critical(f"{path} does not exist")
    return ttl_result(age_s, ttl_s, content)


def ttl_result(age_s: float, ttl_s: float, content: bytes) -> ProbeResult:
    """Evaluates a TTL file that was last written `age_s` seconds ago.

    Its first word may be passing, warning or critical. Any other content, or none, means passing.
    An expired file is critical regardless of its content.
    """
    text = truncate_output(content)
    if age_s > ttl_s:
        return _critical(f"TTL expired: last written {age_s:.1f} s ago (TTL {ttl_s:g} s)", text)
    words = text.split(None, 1)
    verdicts = {each.value: each for each in ProbeVerdict}
    verdict = (
        verdicts.get(words[0].lower(), ProbeVerdict.PASSING) if words else ProbeVerdict.PASSING
    )
    return ProbeResult(verdict, one_line(text) or "updated within the TTL", text)


# ---- commands ------------------------------------------------------------------------------


class _OutputCollector(asyncio.SubprocessProtocol):
    """Captures the start of a command's output and signals when the output closes and the process
    exits.

    It drains all output, so that the command never blocks on a full pipe.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.output = bytearray()
        self.output_closed: asyncio.Future[None] = loop.create_future()
        """Completed when the output pipe closes."""
        self.exited: asyncio.Future[None] = loop.create_future()
        self.closed: asyncio.Future[None] = loop.create_future()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output += data[: limits.OUTPUT_BYTES_MAX - len(self.output)]

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        _done(self.output_closed)

    def process_exited(self) -> None:
        _done(self.exited)

    def connection_lost(self, exc: Exception | None) -> None:
        _done(self.closed)


def _done(event: asyncio.Future[None]) -> None:
    if not event.done():
        event.set_result(None)


async def run_command(argv: Sequence[str]) -> tuple[int, bytes]:
    """Runs a command and returns its exit code (a negative signal number if killed) and the start
    of its output.

    Kills the command's process group when it exits or the caller is canceled. Raises OSError if the
    executable does not exist.
    """
    loop = asyncio.get_running_loop()
    transport, watcher = await loop.subprocess_exec(
        _OutputCollector,
        *argv,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        process_group=0,
    )
    try:
        await shielded(watcher.exited)
        # The remaining output is already in the pipe, but a background process could hold the pipe
        # open indefinitely.
        await asyncio.wait((watcher.output_closed,), timeout=limits.PIPE_GRACE_S)
        code = transport.get_returncode()
        assert code is not None
        return code, bytes(watcher.output)
    finally:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(transport.get_pid(), signal.SIGKILL)
        await asyncio.wait((watcher.exited,), timeout=limits.REAP_S)
        transport.close()
        await asyncio.wait((watcher.closed,), timeout=limits.REAP_S)


# ---- http body ----------------------------------------------------------------------------------
# Reads the start of an HTTP response body as text.


_COMPRESSIONS: Final = ("gzip", "x-gzip", "deflate")
_ZLIB_OR_GZIP: Final = zlib.MAX_WBITS | 32
_NOT_CHARSETS: Final = ("idna", "punycode", "unicode-escape", "raw-unicode-escape")
"""Python codecs that are not character sets."""


async def read_text(response: Any) -> str:
    """Returns the start of the body of an aiohttp response that was not decompressed."""
    try:
        data = await response.content.readexactly(limits.OUTPUT_BYTES_MAX)
    except asyncio.IncompleteReadError as short:
        data = short.partial
    return decode_body(data, response.headers.get("Content-Encoding", ""), response.charset or "")


def decode_body(data: bytes, encoding: str, charset: str) -> str:
    """Decompresses and decodes the start of a body, up to the output limit. Never raises."""
    encoding = encoding.strip().lower()
    if data and encoding not in ("", "identity"):
        plain = _decompress(data) if encoding in _COMPRESSIONS else None
        if plain is None:
            return f"(cannot decode a body with Content-Encoding {encoding!a:.40})"
        data = plain
    with suppress(LookupError, ValueError):  # an unknown charset is treated as UTF-8
        if charset and codecs.lookup(charset).name not in _NOT_CHARSETS:
            data = data.decode(charset, "replace").encode(errors="replace")
    return truncate_output(data)


def _decompress(data: bytes) -> bytes | None:
    for window in (_ZLIB_OR_GZIP, -zlib.MAX_WBITS):  # some servers send deflate without a header
        try:
            return zlib.decompressobj(window).decompress(data, limits.OUTPUT_BYTES_MAX)
        except zlib.error:
            continue
    return None
