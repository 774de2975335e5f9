"""Runs a cluster on this host, with one process per member, and prints their logs.

Each member runs in its own process group, so Ctrl-C reaches only this process, which then shuts the
members down gracefully. A member's standard input is a pipe from this process, and the member stops
when the pipe closes, so no member is orphaned even if this process is killed. Crashed members are
not restarted, so that a crash is easy to notice.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.base.paths import exists
from kvstore.base.sanitize import escape_unprintable
from kvstore.base.tasks import wait_either
from kvstore.server.flags import ETCD_PREFIX, OWN_PREFIX
from kvstore.server.local_ports import REGISTRY_APIS, Layout, MemberPorts

if TYPE_CHECKING:
    from kvstore.security.pki_directory import PkiDirectory


READY_TEXT = b"ready to serve client requests"
STOP_WAIT_S = 25.0
"""The timeout after which stopping members are killed. Slightly longer than their own timeout."""
MAX_LINE_BYTES = 256 * 1024
"""The maximum length of a log line."""
NODE_COLORS = ("36", "33", "35", "32", "34", "31", "37")
"""The ANSI colors of the members' log prefixes."""
_LEVEL_COLORS: Mapping[str, str] = {"warn": "33", "error": "31", "fatal": "31", "panic": "31"}
_MAX_FIELD = 80
_KEY_BYTES = 32
_HIDDEN = frozenset(
    (
        *("level", "ts", "caller", "msg", "exit_code", "error"),
        *("protocol_version", "python", "event_loop", "member"),
        *("listen_peer_urls", "listen_client_urls", "initial_cluster_state", "has_leader"),
    )
)
"""Log fields that are rendered separately or are irrelevant in a local cluster."""


def serve_command(
    member: MemberPorts,
    layout: Layout,
    directory: Path,
    *,
    dns: bool = False,
    registry_apis: bool = False,
) -> list[str]:
    """Returns the command line of one member."""
    here = f"{layout.scheme}://127.0.0.1"
    cluster = ",".join(f"{each.name}={here}:{each.peer}" for each in layout.members)
    return [
        sys.executable,
        "-m",
        "kvstore.cli.main",
        "serve",
        f"--name={member.name}",
        f"--data-dir={directory / member.name}",
        f"--listen-client-urls={here}:{member.client}",
        f"--advertise-client-urls={here}:{member.client}",
        f"--listen-client-http-urls={here}:{member.http}",
        f"--listen-peer-urls={here}:{member.peer}",
        f"--initial-advertise-peer-urls={here}:{member.peer}",
        f"--initial-cluster={cluster}",
        f"--initial-cluster-token=local-{layout.members[0].peer}",
        f"--secrets-key-file={layout.secrets_key_file or _secrets_keys(directory)}",
        "--stop-on-stdin-eof",
        *([f"--listen-dns=127.0.0.1:{member.dns}"] if dns else []),
        *(_registry_api_flags(member, layout) if registry_apis else []),
        *(_certificate_flags(directory) if layout.tls else []),
    ]


def member_environment() -> dict[str, str]:
    """Returns the members' environment, with PYTHONPATH set to this package.

    Server settings are removed, because they would apply to all members alike.
    """
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith((OWN_PREFIX, ETCD_PREFIX))
    }
    own = str(Path(__file__).parents[2])
    path = environment.get("PYTHONPATH")
    environment["PYTHONPATH"] = f"{own}{os.pathsep}{path}" if path else own
    return environment


def _registry_api_flags(member: MemberPorts, layout: Layout) -> Iterator[str]:
    index = layout.members.index(member)
    for name, port in layout.registry_apis(index).items():
        yield f"--listen-{name}={layout.scheme}://127.0.0.1:{port}"


def _secrets_keys(directory: Path) -> Path:
    return directory / "secrets.keys"


def make_secrets_keys(directory: Path) -> None:
    """Creates the encryption key file for secrets and identities if it is missing. Raises
    OSError."""
    path = _secrets_keys(directory)
    if exists(path):
        return
    from kvstore.base.atomic_files import write_atomic

    write_atomic(path, base64.b64encode(os.urandom(_KEY_BYTES)) + b"\n", 0o600)


def certificates(directory: Path) -> PkiDirectory:
    """Returns the certificate directory of a local cluster with TLS."""
    from kvstore.security.pki_directory import PkiDirectory

    return PkiDirectory(directory / "certs")


def _certificate_flags(directory: Path) -> Iterator[str]:
    from kvstore.security.pki_directory import CLIENTS_AUTHORITY, MEMBER, MEMBERS_AUTHORITY, SERVER

    folder = certificates(directory)
    for prefix, own, ca in (
        ("", SERVER, CLIENTS_AUTHORITY),
        ("peer-", MEMBER, MEMBERS_AUTHORITY),
    ):
        yield f"--{prefix}cert-file={folder.certificate(own)}"
        yield f"--{prefix}key-file={folder.key(own)}"
        yield f"--{prefix}trusted-ca-file={folder.certificate(ca)}"


def _client_flags(directory: Path) -> str:
    """Returns the TLS flags for `kvstore`, `etcdctl` and `curl`."""
    from kvstore.security.pki_directory import CLIENT, CLIENTS_AUTHORITY

    folder = certificates(directory)
    files = (
        ("cacert", folder.certificate(CLIENTS_AUTHORITY)),
        ("cert", folder.certificate(CLIENT)),
        ("key", folder.key(CLIENT)),
    )
    return "".join(f" --{flag} {shlex.quote(str(path))}" for flag, path in files)


def own_command() -> str:
    """Returns the command with which the user can run this `kvstore` binary from their shell."""
    started = Path(sys.argv[0])
    script = started if started.name == "kvstore" else Path(sys.executable).with_name("kvstore")
    on_path = shutil.which("kvstore")
    if not script.exists() or (on_path and os.path.samefile(on_path, script)):
        return "kvstore"
    path, here = os.path.abspath(script), os.getcwd()
    return shlex.quote(os.path.relpath(path) if path.startswith(here + os.sep) else path)


class _Member:
    """A member's process and its readiness."""

    def __init__(self, ports: MemberPorts, process: asyncio.subprocess.Process) -> None:
        self.ports = ports
        self.process = process
        self.ready = False


class LocalCluster:
    """Starts and supervises the members of a local cluster."""

    def __init__(
        self,
        layout: Layout,
        directory: Path,
        *,
        write: Callable[[str], None],
        color: bool,
        once: bool = False,
        dns: bool = False,
        registry_apis: bool = False,
        command: Callable[[MemberPorts, Layout, Path], Sequence[str]] | None = None,
    ) -> None:
        self._layout = layout
        self._directory = directory
        self._write = write
        self._palette = Palette(color)
        self._once = once
        self._dns = dns
        self._registry_apis = registry_apis
        self._command = (
            partial(serve_command, dns=dns, registry_apis=registry_apis)
            if command is None
            else command
        )
        self._members: list[_Member] = []
        self._stop_requested = asyncio.Event()
        self._stopping = False
        self._width = max(len(ports.name) for ports in layout.members)

    async def run(self) -> int:
        """Starts all members, streams their logs, and stops them on request.

        Returns 0 after a requested shutdown (or, with `once`, after all members were ready), and 1
        if all members exited by themselves.
        """
        self._listen_for_signals()
        tasks: list[asyncio.Task[None]] = []
        try:
            for number, ports in enumerate(self._layout.members):
                member = _Member(ports, await self._spawn(ports))
                self._members.append(member)
                tasks.append(asyncio.create_task(self._stream_log(member, number)))
            exit_waiter = asyncio.create_task(asyncio.wait(tasks))
            await wait_either(exit_waiter, self._stop_requested)
            stop_requested = self._stop_requested.is_set()
            if not stop_requested:
                self._report("all members have exited")
            return 0 if stop_requested else 1
        finally:
            await self._stop()
            if tasks:
                await asyncio.wait(tasks)

    async def _spawn(self, ports: MemberPorts) -> asyncio.subprocess.Process:
        # Use start_new_session instead of preexec_fn, because running code between fork and exec is
        # unsafe here.
        return await asyncio.create_subprocess_exec(
            *self._command(ports, self._layout, self._directory),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            limit=MAX_LINE_BYTES,
            start_new_session=True,
            env=member_environment(),
        )

    async def _stream_log(self, member: _Member, number: int) -> None:
        """Prints a member's log, and reports its exit status."""
        assert member.process.stdout is not None
        prefix = member.ports.name.ljust(self._width)
        color = NODE_COLORS[number % len(NODE_COLORS)]
        while True:
            try:
                line = await member.process.stdout.readline()
            # The line exceeds MAX_LINE_BYTES; the part already read is discarded.
            except ValueError:
                continue
            if not line:
                break
            self._write(render_line(line, prefix, color, self._palette))
            if READY_TEXT in line and not member.ready:
                member.ready = True
                self._print_summary_when_ready()
        code = await member.process.wait()
        if not self._stopping:
            self._report(
                f"{member.ports.name} has exited ({_describe_exit(code)}); {self._quorum_status()}"
            )

    def _quorum_status(self) -> str:
        alive = sum(each.process.returncode is None for each in self._members)
        total = len(self._members)
        if alive > total // 2:
            return f"{alive} of {total} members are running, which is a quorum"
        return f"{alive} of {total} members are running, which is too few for writes"

    def _print_summary_when_ready(self) -> None:
        if len(self._members) < len(self._layout.members) or not all(
            each.ready for each in self._members
        ):
            return
        scheme = "https://" if self._layout.tls else ""
        endpoints = ",".join(f"{scheme}127.0.0.1:{each.client}" for each in self._layout.members)
        secure = _client_flags(self._directory) if self._layout.tls else ""
        first = self._layout.members[0]
        kvstore = f"{own_command()} --endpoints={endpoints}{secure}"
        dns = (f"  dns        127.0.0.1:{first.dns}  (zone kv.local)",) if self._dns else ()
        registry_apis = self._layout.registry_apis(0) if self._registry_apis else {}
        url = f"{self._layout.scheme}://"
        count = len(self._members)
        ready = f"{count} members are ready" if count > 1 else "1 member is ready"
        for line in (
            "",
            f"{ready}; data in {_display_path(self._directory)}",
            f"  endpoints  {endpoints}",
            f"  web UI     {self._layout.scheme}://127.0.0.1:{first.http}/",
            *dns,
            *(
                f"  {name:<9}  {url if REGISTRY_APIS[name].is_http else ''}127.0.0.1:{port}"
                for name, port in registry_apis.items()
            ),
            "Try these commands (etcdctl works too):",
            f"  {kvstore} put greeting hello",
            f"  {kvstore} get greeting",
            f"  {kvstore} service register hello --port 80",
            f"  {kvstore} service top",
            f"  curl{secure} {self._layout.scheme}://127.0.0.1:{first.http}/health",
            "Ctrl-C stops the cluster.",
            "",
        ):
            self._write(line)
        if self._once:
            self._stop_requested.set()

    def _listen_for_signals(self) -> None:
        def received() -> None:
            if self._stop_requested.is_set():
                self._kill()
            else:
                self._stop_requested.set()

        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, received)

    async def _stop(self) -> None:
        """Sends SIGTERM to all members, and kills those that do not exit in time."""
        self._stopping = True
        alive = [each for each in self._members if each.process.returncode is None]
        if not alive:
            return
        self._report("stopping all members (press Ctrl-C again to kill them)")
        for member in alive:
            with contextlib.suppress(ProcessLookupError):
                member.process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(STOP_WAIT_S):
                await asyncio.gather(*(each.process.wait() for each in alive))
        except TimeoutError:
            self._report(f"killing the members that did not stop within {STOP_WAIT_S:g} s")
            self._kill()
        failed = [each for each in alive if await each.process.wait() != 0]
        for member in failed:
            self._report(f"{member.ports.name} {_describe_exit(member.process.returncode or 0)}")
        self._report("all stopped")

    def _kill(self) -> None:
        for member in self._members:
            if member.process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(member.process.pid, signal.SIGKILL)

    def _report(self, text: str) -> None:
        self._write(f"{self._palette.paint('local'.ljust(self._width), '1')}  {text}")


def _describe_exit(code: int) -> str:
    if code < 0:
        return f"killed by {signal.Signals(-code).name}"
    return f"exit code {code}"


def _display_path(directory: Path) -> str:
    """Formats a path so that it is recognizable as a directory: `./data` instead of `data`."""
    named = directory.parts[:1] not in ((), ("..",))
    return os.path.join(".", directory) if named else str(directory)


class Palette:
    """Applies ANSI colors if they are enabled."""

    def __init__(self, enabled: bool) -> None:
        self._enabled = enabled

    def paint(self, text: str, color: str) -> str:
        return f"\x1b[{color}m{text}\x1b[0m" if self._enabled and color else text


def render_line(raw: bytes, prefix: str, color: str, palette: Palette) -> str:
    """Formats a JSON log line as `node1 12:00:01.234 message field=value`.

    Other lines are only prefixed.
    """
    text = raw.decode("utf-8", "replace").rstrip("\r\n")
    head = palette.paint(prefix, color)
    try:
        line = json.loads(text)
    except ValueError:
        line = None
    if not isinstance(line, dict) or "msg" not in line:
        return head + "  " + escape_unprintable(text, keep="\t")
    level = str(line.get("level", "info"))
    clock = str(line.get("ts", ""))[11:23]
    message = palette.paint(escape_unprintable(str(line["msg"])), _LEVEL_COLORS.get(level, ""))
    fields = [
        f"{name}={_short(value)}"
        for name, value in line.items()
        if name not in _HIDDEN and value not in ("", [], None)
    ]
    mark = "" if level in ("info", "debug") else f"{level}: "
    tail = f"  ({', '.join(fields)})" if fields else ""
    rendered = f"{head}  {clock}  {mark}{message}{tail}"
    trace = str(line.get("error", "")).splitlines()
    return "".join((rendered, *(f"\n{head}    {escape_unprintable(row)}" for row in trace)))


def _short(value: object) -> str:
    if isinstance(value, list):
        value = " ".join(str(item) for item in value)
    text = escape_unprintable(str(value))
    return text if len(text) <= _MAX_FIELD else text[: _MAX_FIELD - 1] + "…"
