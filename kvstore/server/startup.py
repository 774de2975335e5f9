"""The steps that `daemon` takes to start a member. Those that fail raise ServerStopError."""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvstore.base.async_import import load
from kvstore.base.tasks import poll_until
from kvstore.errors import EtcdError, detach
from kvstore.frontends.grpc.address import ListenError
from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.http2.client_socket import ProtocolFactory
from kvstore.frontends.grpc.http2.transport import Http2Transport
from kvstore.security.settings import TlsWrapper
from kvstore.server import root_password
from kvstore.server.binding import (
    Listener,
    Ports,
    bind_dns,
    bind_listeners,
    check_free,
    tls_wrapper,
)
from kvstore.server.config import GrpcConfig, ServerConfig
from kvstore.server.exits import ExitCode, ServerStopError, usage_errors
from kvstore.server.http import serving_probes
from kvstore.server.shutdown import startup_code
from kvstore.server.urls import ListenUrl, merge_urls, parse_listen
from kvstore.store.member.errors import StartupError
from kvstore.store.member.member import Member
from kvstore.store.storage.access import check_access
from kvstore.store.storage.errors import DiskError, StorageError
from kvstore.store.storage.layout import Layout

if TYPE_CHECKING:
    from kvstore.security.secret_encryption import SecretCipher
    from kvstore.security.server_tls import Security

_LOG = logging.getLogger(__name__)

POLL_S: Final = 0.02
CATCHING_UP: Final = "this member has not caught up with the cluster yet and is not serving clients"
REPAIRING: Final = "this member is repairing its log from its peers and is not serving clients"
ENABLING_AUTHENTICATION: Final = "this member is enabling authentication and is not serving clients"
_LOG_AFTER_S: Final = 1.0
_WAS_HANDLING_FAULTS: Final = faulthandler.is_enabled()


# ---- ports, files and keys -----------------------------------------------------------------------


def check_ports(config: ServerConfig) -> None:
    """Checks that the gRPC and peer ports can be bound, to fail before joining the cluster."""
    check_free(config.client_urls, "listen-client-urls")
    check_free(merge_urls(map(parse_listen, config.member.listen_peer_urls)), "listen-peer-urls")


def bind_ports(config: ServerConfig, stack: ExitStack) -> Ports:
    """Binds all other ports. A default HTTP port that is in use is skipped with a warning."""
    http: list[Listener] = []
    for url in config.http_urls:
        try:
            http += bind_listeners([url], "listen-client-http-urls", stack)
        except ServerStopError as error:
            if not config.http_on_client_urls:
                raise
            _LOG.warning("%s. HTTP is served on the client URLs only", error.message)
    metrics = bind_listeners(config.metrics_urls, "listen-metrics-urls", stack)
    dns = bind_dns(config.dns.addresses)
    for each in (*dns.udp, *dns.tcp):
        stack.enter_context(each)
    extensions = {
        flag: bind_listeners(urls, flag, stack) for flag, urls in config.extension_urls.items()
    }
    return Ports(http, metrics, dns, extensions)


def prepare_directory(path: Path, wal_dir: Path | None) -> None:
    """Creates the data directory, and checks that this user can use the member's directories."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except FileExistsError:
        kind = "a link that leads to no directory" if path.is_symlink() else "a file"
        message = f"the data directory {path} is {kind}; set --data-dir to a directory"
        raise ServerStopError(ExitCode.DATA_DIR, message) from None
    except OSError as error:
        raise ServerStopError(
            ExitCode.DATA_DIR,
            f"cannot create the data directory {path}: {error.strerror}; set --data-dir to a "
            "writable location",
        ) from None
    try:
        check_access(Layout(path, wal_dir), writable=True)
    except DiskError as error:
        message = f"cannot use the data directory {path}: {error}"
        raise ServerStopError(startup_code(error), message) from error
    if path.stat().st_mode & 0o077:
        _LOG.warning("the data directory is accessible to other users; restrict it with chmod 700")


async def open_security(config: ServerConfig, stack: AsyncExitStack) -> Security | None:
    """Loads the TLS modules and the certificates, if any URL uses TLS."""
    if config.client_tls is None and config.peer_tls is None:
        return None
    await load("kvstore.security.server_tls")
    from kvstore.security.pem_files import BadFileError
    from kvstore.security.server_tls import Security

    security = Security(config.client_tls, config.peer_tls)
    stack.push_async_callback(security.close)
    with usage_errors(BadFileError):
        await security.open()
    return security


async def open_cipher(path: str) -> SecretCipher | None:
    """Loads the encryption keys for secrets, if a key file is configured."""
    if not path:
        return None
    await load("kvstore.security.secret_encryption")
    from kvstore.security.pem_files import BadFileError
    from kvstore.security.secret_encryption import SecretCipher

    cipher = SecretCipher(path)
    with usage_errors(BadFileError):
        await cipher.open()
    return cipher


# ---- the member ----------------------------------------------------------------------------------


async def start_member(member: Member, config: ServerConfig) -> None:
    """Opens the data directory and joins the cluster."""
    try:
        await member.start()
    except (StartupError, StorageError) as error:
        raise ServerStopError(startup_code(error), str(error)) from error
    except OSError as error:
        if error.filename is None:  # The peer transport's errors describe their operation.
            raise ServerStopError(ExitCode.FAILED, error.strerror or str(error)) from error
        failure = DiskError.of("accessing the file", Path(error.filename), error)
        raise ServerStopError(startup_code(failure), str(failure)) from error


def record_crashes(data_dir: Path) -> None:
    """Arranges for the traceback of a fatal signal to be written to a file in the data directory.

    The next start counts these crashes, because a corrupt store can crash LMDB. This does nothing
    in a new directory. Call it again after the member has started, which may remove the file.
    """
    layout, flags = Layout(data_dir), os.O_WRONLY | os.O_APPEND | os.O_CREAT
    try:
        if layout.store_mark.exists() and not _WAS_HANDLING_FAULTS:
            faulthandler.enable(os.open(layout.crashes, flags, 0o600))
    except OSError as error:
        _LOG.warning("cannot record crashes in %s: %s", error.filename, error.strerror)


async def check_corruption(member: Member) -> None:
    """Aborts the startup if this member's data differs from that of its peers."""
    differing = await member.maintenance.corruption_checker.differing()
    if differing:
        await member.maintenance.corruption_checker.resolve()
        if member.stopped:  # A majority has outvoted this member, and the next start repairs it.
            raise ServerStopError(ExitCode.CORRUPT, (await member.wait_stopped()).message)
        raise ServerStopError(
            ExitCode.CORRUPT,
            "InitialCorruptCheck failed: this member's data differs from that of "
            f"{', '.join(f'{each:x}' for each in differing)}, and no majority agrees with "
            "it. If the other members agree with each other (see `kvstore endpoint hashkv`), "
            f"replace this member: run `kvstore member replace {member.member_id:x}` on "
            "another member's host and follow the instructions.",
        )


# ---- readiness -----------------------------------------------------------------------------------
# After starting, a member publishes its client URLs through the log. Once it has applied that
# entry, it has also applied every write that the cluster acknowledged before its first start. The
# state is durable, so the same check works after a restart and needs no quorum.


def has_data(member: Member) -> bool:
    """Returns whether the member has caught up at least once."""
    own = member.machine.members.get(member.member_id)
    return own is not None and bool(own.client_urls) and not member.status.repairing


async def catch_up(
    member: Member, config: ServerConfig, ports: Ports, tls: TlsWrapper | None
) -> None:
    """Waits until the member has caught up for the first time and applied its initial root
    password.

    Until then, the ports serve only probes and metrics.
    """
    needs_authentication = config.root_password and not root_password.was_ever_enabled(member)
    if has_data(member) and not needs_authentication:
        return
    with ExitStack() as temporary:
        # Probes may use the client ports too. The gRPC server binds them again afterwards.
        urls = config.client_urls if config.http_on_client_urls else ()
        client = bind_listeners(urls, "listen-client-urls", temporary)
        listeners = [*ports.http, *ports.metrics, *client]
        waits_for = partial(_waits_for, member)
        async with serving_probes(
            member, listeners, tls, config.origin_policy, waits_for, has_started=True
        ):
            await wait_for_data(member)
            if needs_authentication:
                cost = config.logins.bcrypt_cost
                await root_password.enable_authentication(member, config.root_password, cost)


def _waits_for(member: Member) -> str:
    if has_data(member):
        return ENABLING_AUTHENTICATION
    return REPAIRING if member.status.repairing else CATCHING_UP


def report_authentication(member: Member) -> None:
    """Logs whether authentication is enabled, for a member that has an initial root password."""
    if member.users.state.enabled:
        _LOG.info("authentication is enabled; only `kvstore user passwd` changes root's password")
    else:
        _LOG.warning(
            "the initial root password has no effect, because authentication has been disabled; "
            "run `kvstore auth enable`, or remove the password"
        )


async def wait_for_data(member: Member) -> None:
    """Waits until the member has caught up for the first time.

    There is no timeout, because a member without data would tell clients that their keys and
    services do not exist.
    """
    notice = asyncio.get_running_loop().call_later(_LOG_AFTER_S, _LOG.info, _waits_for(member))
    try:
        await poll_until(lambda: has_data(member), POLL_S)
    finally:
        notice.cancel()


async def wait_for_leader(member: Member, timeout_s: float) -> None:
    """Waits for a leader, with a timeout, because serializable reads work without one."""
    if not await poll_until(lambda: member.leader_id, POLL_S, timeout_s):
        _LOG.warning(
            "no leader after %g s: serving anyway; writes and linearizable reads will fail until "
            "more members are up",
            timeout_s,
        )


async def wait_until_published(member: Member, timeout_s: float) -> None:
    """Waits until the member list has this member's current name and client URLs.

    They may have changed since the last start. Publishing them needs a leader.
    """
    if not await poll_until(
        lambda: not member.leader_id or member.maintenance.published, POLL_S, timeout_s
    ):
        _LOG.warning("client URLs not published after %g s: serving anyway", timeout_s)


async def wait_for_learner(member: Member) -> None:
    """Waits until a learner has caught up, so that it can be promoted once it reports readiness."""
    while member.cluster.is_learner:
        try:
            await member.maintenance.staleness.confirm()
        except EtcdError as error:
            detach(error)
            await asyncio.sleep(POLL_S)
        else:
            return


# ---- the client port -----------------------------------------------------------------------------


_NEVER_MS = 2**31 - 1
"""The value that replaces a keepalive time of 0, which means never."""


async def start_grpc_server(
    config: GrpcConfig,
    urls: Sequence[ListenUrl],
    table: MethodTable,
    http_protocol: ProtocolFactory | None = None,
    tls: TlsWrapper | None = None,
) -> tuple[Http2Transport, list[str]]:
    """Starts serving on all URLs, and returns the server and its bound addresses.

    `http_protocol` serves HTTP clients on the same ports. `tls` terminates TLS for https URLs.
    Raises ServerStopError.
    """
    transport = Http2Transport(
        table,
        max_request_bytes=config.max_request_bytes,
        max_concurrent_streams=config.max_concurrent_streams,
        keepalive_time_ms=int(config.keepalive_interval_s * 1000) or _NEVER_MS,
        keepalive_timeout_ms=int(config.keepalive_timeout_s * 1000) or _NEVER_MS,
        min_client_ping_ms=int(config.keepalive_min_time_s * 1000),
        http_protocol=http_protocol,
    )
    addresses: list[str] = []
    try:
        for url in urls:
            addresses += await transport.listen(url.target, tls_wrapper(url, tls))
        await transport.start()
    except ListenError as error:
        raise ServerStopError(ExitCode.FAILED, f"{error} (--listen-client-urls)") from error
    return transport, addresses
