"""Runs a kubeconfig's credential plugin (`exec`), as EKS, GKE and AKS require.

The protocol is that of client-go: the plugin reads an ExecCredential from KUBERNETES_EXEC_INFO and
prints one with a token or a client certificate, which is used until it expires or is rejected.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import ssl
import time
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any, Final, NamedTuple

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.kubeconfig import Section
from kvstore.base.parsing.strict_yaml import SourceNode

PLUGIN_TIMEOUT_S: Final = 60.0
"""Timeout for a credential plugin."""
PLUGIN_OUTPUT_BYTES: Final = 1024**2
"""Maximum size of a credential plugin's standard output."""
RETRY_S: Final = 1.0
"""Retry delay after a registry error or a failed credential plugin."""
TEXT_CHARS: Final = 200
"""Maximum length of a response body quoted in an error."""

_VERSIONS: Final = ("client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1")
_EXTENSION: Final = "client.authentication.k8s.io/exec"
_EXTENSION_DEPTH_MAX: Final = 8
_ERROR_BYTES_MAX: Final = 4096


class Credential(NamedTuple):
    """What a request needs to authenticate."""

    authorization: str
    """The `Authorization` header, or an empty string."""
    context: ssl.SSLContext


class PluginOutput(NamedTuple):
    """The status of an ExecCredential."""

    token: str
    certificate: bytes
    key: bytes
    expires_at: float
    """Unix time, or infinity."""


def parse_output(output: bytes, version: str) -> PluginOutput:
    """Parses what a plugin printed. Raises ValueError, which never quotes the output."""
    try:
        document = json.loads(output)
    except ValueError, RecursionError:
        raise ValueError("its output is not JSON") from None
    if not isinstance(document, dict) or not isinstance(status := document.get("status"), dict):
        raise ValueError("its output is not an ExecCredential with a status")
    if document.get("apiVersion") != version:
        raise ValueError(f"its output does not have the kubeconfig's apiVersion, {version}")
    names = ("token", "clientCertificateData", "clientKeyData", "expirationTimestamp")
    token, certificate, key, expiry = values = [status.get(each) or "" for each in names]
    if not all(isinstance(each, str) and each.isascii() for each in values):
        raise ValueError(f"{', '.join(names)} must be ASCII strings")
    if bool(certificate) != bool(key) or not (token or key) or not token.isprintable():
        raise ValueError("it must return a valid token, or a certificate with its key")
    try:
        expires_at = datetime.fromisoformat(expiry).timestamp() if expiry else float("inf")
    except ValueError, OverflowError:
        raise ValueError("its expirationTimestamp is not in RFC 3339 format") from None
    return PluginOutput(token, certificate.encode(), key.encode(), expires_at)


class ExecPlugin:
    """A credential plugin and its cached result."""

    def __init__(
        self,
        user: Section,
        cluster: Section,
        new_context: Callable[[bytes | None, bytes | None], ssl.SSLContext],
    ) -> None:
        """`new_context` takes a client certificate and its key. Raises ValueError or OSError."""
        node, config = user.fields["exec"], user.section("exec")
        command, self._version = config.text("command"), config.text("apiVersion")
        if not command:
            raise node.error("command is missing")
        if self._version not in _VERSIONS:
            raise node.error(f"apiVersion is {self._version!r}; use {' or '.join(_VERSIONS)}")
        if config.text("interactiveMode") == "Always":
            raise node.error("interactiveMode is Always, but the agent has no terminal; use Never")
        spec: dict[str, Any] = {"interactive": False}
        if config.flag("provideClusterInfo"):
            spec["cluster"] = _cluster_info(cluster)
        request = {"kind": "ExecCredential", "apiVersion": self._version, "spec": spec}
        self._command = str(config.directory / command) if os.sep in command else command
        self._args = config.strings("args")
        self._variables = {each.text("name"): each.text("value") for each in config.sections("env")}
        self._variables["KUBERNETES_EXEC_INFO"] = json.dumps(request)
        self._install_hint = " ".join(config.text("installHint").split())
        self._new_context = new_context
        self._token_context = new_context(None, None)
        self._lock = asyncio.Lock()
        self._result: Credential | str = ""
        """The cached credential, or the cached error message."""
        self._expires_at = 0.0

    async def credential(self) -> Credential:
        """Returns a credential, running the plugin if necessary. Raises SourceError."""
        async with self._lock:
            if time.monotonic() >= self._expires_at:
                try:
                    await self._refresh()
                except ValueError as error:
                    self._result = f"credential plugin {self._command} failed: {error}"
                    self._expires_at = time.monotonic() + RETRY_S
            if isinstance(self._result, str):
                raise SourceError(self._result)
            return self._result

    def invalidate(self, rejected: Credential) -> None:
        """Discards a credential that the API server rejected, unless it was already replaced."""
        if rejected is self._result:
            self._expires_at = 0.0

    async def _refresh(self) -> None:
        output = parse_output(await self._run(), self._version)
        context = self._token_context
        if output.certificate:
            context = self._new_context(output.certificate, output.key)
        self._result = Credential(f"Bearer {output.token}" if output.token else "", context)
        self._expires_at = time.monotonic() + output.expires_at - time.time()

    async def _run(self) -> bytes:
        """Returns the plugin's standard output. Raises ValueError."""
        try:
            transport, process = await asyncio.get_running_loop().subprocess_exec(
                _PluginProcess,
                self._command,
                *self._args,
                stdin=DEVNULL,
                stdout=PIPE,
                stderr=PIPE,
                env={**os.environ, **self._variables},
                start_new_session=True,
            )
        except OSError as error:
            hint = self._install_hint or "install it, or correct the command in the kubeconfig"
            raise ValueError(f"{error.strerror}; {hint}") from None
        try:
            await asyncio.wait([process.finished], timeout=PLUGIN_TIMEOUT_S)
            if len(process.output) > PLUGIN_OUTPUT_BYTES:
                raise ValueError(f"its output is larger than {PLUGIN_OUTPUT_BYTES} bytes")
            if not process.finished.done():
                raise ValueError(f"timed out after {PLUGIN_TIMEOUT_S:g} s")
        except BaseException:
            # The plugin itself may have exited and left a child that holds the pipes.
            with suppress(ProcessLookupError):
                os.killpg(transport.get_pid(), signal.SIGKILL)
            await process.exited.wait()
            raise
        finally:
            transport.close()
        if code := transport.get_returncode():
            message = process.errors.decode(errors="replace").strip()[-TEXT_CHARS:]
            raise ValueError(f"exit code {code}: {message!r}")
        return bytes(process.output)


class _PluginProcess(asyncio.SubprocessProtocol):
    """Collects a plugin's output and the end of its error output, in bounded memory."""

    def __init__(self) -> None:
        self.output = bytearray()
        self.errors = b""
        self.exited = asyncio.Event()
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the output is complete or too large."""

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd != 1:
            self.errors = (self.errors + data)[-_ERROR_BYTES_MAX:]
        elif not self.finished.done():
            self.output += data
            if len(self.output) > PLUGIN_OUTPUT_BYTES:
                self.finished.set_result(None)

    def process_exited(self) -> None:
        self.exited.set()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.finished.done():
            self.finished.set_result(None)


def _cluster_info(cluster: Section) -> dict[str, Any]:
    """Returns `spec.cluster` of the ExecCredential that the plugin receives."""
    ca = cluster.content("certificate-authority") or b""
    info: dict[str, Any] = {
        **{name: cluster.text(name) for name in ("server", "tls-server-name", "proxy-url")},
        **{
            name: cluster.flag(name) for name in ("insecure-skip-tls-verify", "disable-compression")
        },
        "certificate-authority-data": b64encode(
            ca.read_bytes() if isinstance(ca, Path) else ca
        ).decode(),
    }
    config = None
    for each in cluster.sections("extensions"):
        if each.text("name") == _EXTENSION and "extension" in each.fields:
            config = _json_value(each.fields["extension"], _EXTENSION_DEPTH_MAX)
    return {name: value for name, value in info.items() if value} | {"config": config}


def _json_value(node: SourceNode, depth: int) -> Any:
    if not depth:
        raise node.error("the extension is nested too deeply")
    if node.is_mapping:
        return {name: _json_value(each, depth - 1) for name, each in node.pairs().items()}
    if node.is_list:
        return [_json_value(each, depth - 1) for each in node.items()]
    if node.is_empty:
        return None
    return node.flag() if node.is_flag else node.number() if node.is_number else node.text()
