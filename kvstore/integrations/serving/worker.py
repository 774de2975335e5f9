"""Registers the server from one worker process, and delays that worker's shutdown for the drain.

A worker receives the same SIGTERM whether it is being replaced or the whole server is stopping. It
therefore leaves its `WorkerGroup` and keeps serving for a moment. If all other workers leave too,
the server is stopping: one of them deregisters, and all serve until the drain is over.
"""

from __future__ import annotations

import atexit
import hashlib
import logging
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from kvstore.base.file_locks import HAS_LOCKS, try_lock_byte, unlock_byte
from kvstore.client import Client, KvError, Outcome
from kvstore.client.registry.blocking.registration import Registration
from kvstore.client.registry.limits import (
    DEREGISTER_TIMEOUT_S,
    DRAIN_S,
    LINGER_S,
    REGISTER_RETRY_MAX_S,
    REGISTER_TIMEOUT_S,
)
from kvstore.client.transport.endpoints import outgoing_address, parse_endpoints
from kvstore.integrations.serving.options import RegistrationOptions, check_options
from kvstore.integrations.serving.pending_signals import PendingSignals, pending_signals
from kvstore.integrations.serving.servers import (
    Server,
    after_gunicorn_worker_init,
    find_server,
    is_gunicorn_worker,
    on_asgi_server_start,
    parent_holds,
    signal_owner,
)
from kvstore.model.addresses import is_wildcard
from kvstore.model.checks.addresses import default_instance_id

__all__ = ("WorkerRegistration", "WorkerGroup", "Registrar")

logger = logging.getLogger("kvstore.integrations")

_POLL_S = 0.05
_SUPERVISOR_POLL_S = 0.25
_HANDOVER_S = 1.0
"""How long a terminated worker waits to see whether the others are terminated too."""
_RELOAD_S = 15.0
"""How long old workers keep serving while new ones load. Half of gunicorn's graceful timeout."""
_RELOAD_HEARTBEAT_S = 0.3


class WorkerRegistration:
    """One worker's share in the registration of its server."""

    _client: Client
    _pending: PendingSignals

    def __init__(self, server: Server, service: str, options: RegistrationOptions) -> None:
        self.server = server
        self.service = service
        self._options = options
        self._drain_s = options.get("drain", DRAIN_S)
        self._pid = os.getpid()
        self._parent = os.getppid()
        self._previous: dict[int, Any] = {}
        self._signal = 0
        self._finished = False
        self._registrations: list[Registration] = []
        self._group: WorkerGroup | None = None
        self._socket_inode = 0
        self._supervisor_held_socket = False

    def start(self) -> None:
        """Installs the signal handlers and registers in the background. Needs the main thread."""
        self._pending = pending_signals()
        for number in self.server.graceful_signals:
            self._previous[number] = signal.signal(number, self._on_signal)
        if "gunicorn.arbiter" in sys.modules:
            # As gunicorn does, so that the signal does not interrupt a request's system calls.
            signal.siginterrupt(signal.SIGTERM, False)
        atexit.register(self._on_exit)
        threading.Thread(target=self._run, name="kvstore-registration", daemon=True).start()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._pending.acknowledge(number)
        # A second Ctrl-C skips the drain. A second SIGTERM does not, because systemd and the
        # supervisor each send one.
        impatient = number == signal.SIGINT and self._signal == signal.SIGINT
        forked = self._pid != os.getpid()
        if self._finished or impatient or forked:
            self._previous[number](number, frame)
        else:
            self._signal = self._signal or number

    def _running(self) -> bool:
        return not (self._signal or self._finished or self.server.stopping())

    def _run(self) -> None:
        try:
            _wait(lambda: self.server.ready() or not self._running())
            if self._running():
                self._register()
            shutdown = self._wait_for_stop()
            self._leave()
            group = self._group
            if shutdown and self._registrations and group and not self._hand_over(group):
                self._drain(group)
                self._signal = self._signal or signal.SIGTERM
        except (KvError, OSError, ValueError) as error:
            logger.error("cannot register service %s: %s", self.service, error)
            self._leave()
        finally:
            self._finished = True
            if self._signal:
                os.kill(self._pid, self._signal)

    def _wait_for_stop(self) -> bool:
        """Returns true after a signal or the server's shutdown, false if the worker just exits.

        Neither a signal handler nor the server's own checks can run while a request blocks the main
        thread in a C call, so this looks for their causes too.
        """
        while not _wait(lambda: not self._running(), _SUPERVISOR_POLL_S):
            if self._has_pending_stop_signal() or self._supervisor_has_stopped():
                return True
            if is_gunicorn_worker() and signal.SIGQUIT in self._pending:
                return False
        return bool(self._signal)

    def _has_pending_stop_signal(self) -> bool:
        # A handler that the application has installed may give the signal another meaning.
        return any(
            number in self._pending and isinstance(signal_owner(number), WorkerRegistration)
            for number in self.server.graceful_signals
        )

    def _supervisor_has_stopped(self) -> bool:
        """Returns whether gunicorn's supervisor has died or closed the socket. The workers of
        uvicorn keep serving without theirs."""
        if is_gunicorn_worker() and os.getppid() != self._parent:
            return True
        return self._supervisor_held_socket and parent_holds(self._socket_inode) is False

    def _register(self) -> None:
        arguments: dict[str, Any] = dict(self._options)
        endpoints = arguments.pop("endpoints", None) or os.environ.get("KVSTORE_ENDPOINTS")
        endpoints = endpoints or "127.0.0.1:2379"
        sockets = self.server.sockets()
        names = sorted((each.getsockname() for each in sockets), key=str)
        self._socket_inode = os.fstat(sockets[0].fileno()).st_ino
        self._supervisor_held_socket = self._reloading()
        identity = repr((socket.gethostname(), self.service, arguments.get("namespace"), names))
        token = hashlib.blake2b(identity.encode(), digest_size=8).hexdigest()
        self._group = group = WorkerGroup(token)
        _wait(group.join)
        self._client = Client(endpoints, **arguments.pop("client_options", {}))
        for address, port in self._advertised(names, endpoints):
            id = self._options.get("id") or default_instance_id(self.service, address, {"": port})
            arguments.update(address=address, port=port, id=id, owner_token=token)
            self._registrations.append(
                self._client.registry.register(
                    self.service, required=False, timeout=REGISTER_TIMEOUT_S, **arguments
                )
            )

    def _advertised(self, names: list[Any], endpoints: Any) -> list[tuple[str, int]]:
        """Returns the distinct addresses and ports under which the sockets are reachable."""
        listening = [name[:2] for name in names if isinstance(name, tuple)]
        if not listening and "port" not in self._options:
            raise ValueError(f"the server listens only on Unix sockets ({names}); pass port=")
        advertised = []
        for host, port in listening or [("0.0.0.0", 0)]:
            address = self._options.get("address") or host
            if is_wildcard(address) and not (address := self._local_address(endpoints)):
                return []
            advertised.append((address, self._options.get("port", port)))
        advertised = list(dict.fromkeys(advertised))
        if len(advertised) > 1 and self._options.get("id"):
            raise ValueError(f"id= cannot name all of {advertised}; omit it, or pass port=")
        return advertised

    def _local_address(self, endpoints: Any) -> str:
        """Waits until there is a route to a member. Returns "" if the worker stops first."""
        targets = [each.target for each in parse_endpoints(endpoints)]
        while True:
            try:
                return outgoing_address(*targets)
            except ValueError as error:
                logger.warning("cannot register service %s yet: %s", self.service, error)
            if _wait(lambda: not self._running(), REGISTER_RETRY_MAX_S):
                return ""

    def _leave(self) -> None:
        for registration in self._registrations:
            registration.release()
        if self._group is not None:
            self._group.leave()

    def _hand_over(self, group: WorkerGroup) -> bool:
        """Waits for other workers to take over. Returns false if the whole server is stopping."""
        if _wait(lambda: group.is_empty() and not self._reloading(), _HANDOVER_S):
            return False
        deadline = time.monotonic() + _RELOAD_S
        while group.is_empty() and time.monotonic() < deadline:
            if not self._reloading():
                return False
            # Unlike a `Registration`, this cannot undo another worker's deregistration.
            leases = [each.instance.lease for each in self._registrations]
            with suppress(KvError):
                self._client.registry.heartbeat(leases, timeout=_RELOAD_HEARTBEAT_S)
            time.sleep(_RELOAD_HEARTBEAT_S)
        return True

    def _reloading(self) -> bool:
        """On HUP, gunicorn terminates all workers before the new ones have loaded the application.
        Unlike in a shutdown, its supervisor keeps the socket open."""
        return "gunicorn.arbiter" in sys.modules and bool(parent_holds(self._socket_inode))

    def _drain(self, group: WorkerGroup) -> None:
        """Returns when clients have stopped sending requests, or after the drain time."""
        if group.begin_drain():
            time.sleep(self._deregister(self._drain_s))
        else:  # the other worker's request and the drain that follows it
            _wait(group.begin_drain, 2 * self._drain_s + DEREGISTER_TIMEOUT_S)
        group.end_drain()

    def _deregister(self, drain_s: float) -> float:
        """Waits up to `drain_s` for acknowledgments, and returns how much longer to serve."""
        deadline = time.monotonic() + drain_s
        acknowledged = True
        for registration in self._registrations:
            wait_s = max(deadline - time.monotonic(), 0.0)
            try:
                result = registration.deregister(
                    wait=wait_s or None, reason="shutdown", timeout=wait_s + DEREGISTER_TIMEOUT_S
                )
            except KvError as error:
                logger.warning("failed to deregister %s: %s", registration.id, error)
                if error.outcome is Outcome.UNKNOWN:  # it may have been removed only just now
                    return wait_s
                return max(deadline - time.monotonic(), 0.0)
            acks = result.acknowledged
            acknowledged &= acks is None or acks.everyone
            # The drain begins with the removal, which a failover may have delayed.
            deadline = time.monotonic() - (acks.waited_s if acks else 0.0) + wait_s
        return LINGER_S if acknowledged else max(deadline - time.monotonic(), 0.0)

    def _on_exit(self) -> None:
        """Deregisters after a shutdown without a drain, such as gunicorn's on SIGQUIT."""
        if self._pid != os.getpid() or self._signal or self._group is None:
            return
        self._finished = True
        self._leave()
        # A supervisor that keeps the socket open is about to start another worker.
        if parent_holds(self._socket_inode) is False and self._group.is_empty():
            self._deregister(0.0)


def _wait(condition: Callable[[], bool], timeout_s: float = float("inf")) -> bool:
    """Polls, because neither the servers nor signal handlers can safely notify a thread."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


# ---- group --------------------------------------------------------------------------------------
# Tells the workers of one server whether any of them is still serving.
#
# They hold POSIX record locks on an empty file. The kernel releases a lock when its process dies,
# and a forked child does not inherit it.


# Offsets of the locked bytes.
_SERVING = 0
_DRAINING = 1


class WorkerGroup:
    """The workers that use the same `name`. No method blocks, so gevent workers can call them."""

    def __init__(self, name: str) -> None:
        """Opens the lock file. Raises OSError if that fails or another user owns the file."""
        path = os.path.join(tempfile.gettempdir(), f"kvstore-{os.geteuid()}-{name}.lock")
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        if os.fstat(self._file).st_uid != os.geteuid():
            os.close(self._file)
            raise PermissionError(f"{path} belongs to another user")

    def join(self) -> bool:
        """Marks this worker as serving. If the result is false, try again."""
        return try_lock_byte(self._file, _SERVING, shared=True)

    def leave(self) -> None:
        """Marks this worker as no longer serving."""
        unlock_byte(self._file, _SERVING)

    def is_empty(self) -> bool:
        """Returns whether all workers have left. Concurrent calls can cause a false negative."""
        empty = try_lock_byte(self._file, _SERVING)
        self.leave()
        return empty

    def begin_drain(self) -> bool:
        """Returns whether this worker may deregister. Only one at a time may."""
        return try_lock_byte(self._file, _DRAINING)

    def end_drain(self) -> None:
        """Releases the lock taken by `begin_drain`."""
        unlock_byte(self._file, _DRAINING)


# ---- registrar ----------------------------------------------------------------------------------
# Starts a `WorkerRegistration` in each worker process that serves an application.


_started: list[object] = []
"""Prevents duplicates if a module is loaded twice, as by `uvicorn.run("main:app")` in main.py."""


class Registrar:
    """The part of the middleware that is the same for WSGI and ASGI."""

    def __init__(self, service: str, options: RegistrationOptions) -> None:
        check_options(service, options)
        self._service = service
        self._options = options
        self._settled = not HAS_LOCKS
        if not HAS_LOCKS:
            logger.warning(
                "service %s is not registered: the middleware needs POSIX locks and signals; on "
                "this platform, use `Registry.register`",
                service,
            )
        elif not self.attach():
            on_asgi_server_start(self.attach)
            # With `gunicorn --preload`, this is the supervisor.
            os.register_at_fork(after_in_child=lambda: after_gunicorn_worker_init(self.attach))

    def attach(self) -> bool:
        """Starts the registration if this is a worker. Returns whether nothing is left to do."""
        if self._settled:
            return True
        owner = signal_owner(signal.SIGTERM)
        # Another middleware may have registered the same server as a different service.
        server = owner.server if isinstance(owner, WorkerRegistration) else find_server()
        if server is None:
            return False
        registration = (server, self._service, self._options)
        try:
            if registration not in _started:
                WorkerRegistration(*registration).start()
                _started.append(registration)
        except ValueError:  # signal handlers can be installed only in the main thread
            return False
        self._settled = True
        return True

    def on_call(self) -> None:
        """Attaches to the server that calls the application, or warns once if it is unknown."""
        if not self.attach():
            self._settled = True
            logger.warning(
                "service %s is not registered: found no uvicorn or Daphne server or gunicorn WSGI "
                "worker in this process; for other servers, use `kvstore agent run`",
                self._service,
            )
