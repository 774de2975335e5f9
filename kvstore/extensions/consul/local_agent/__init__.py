"""A replacement for the Consul agent on a host: `kvstore agent run --listen-consul`.

    applications ─► api ─► state ─► sync ─┐
                     └────────────────────┴─► members ─► a member's Consul API
    resolvers ────► dns ───────────────────────────────► a member's DNS server

It uses only the members' Consul API, because Consul's tokens are valid nowhere else. This module
reads the settings, and starts and stops the parts.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import secrets
import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from kvstore.agent.config import ConfigError, detect_local_address
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.limits import CALL_MAX_S, CALL_MIN_S, HEARTBEATS_PER_TTL
from kvstore.base.file_locks import lock_file
from kvstore.base.network.listeners import BACKLOG, raise_file_limit
from kvstore.base.network.origins import OriginPolicy
from kvstore.base.network.tls_contexts import member_context
from kvstore.base.tasks import cancel_and_wait
from kvstore.cli.context import Session
from kvstore.extensions.consul.catalog.nodes import ConsulNode, agent_id
from kvstore.extensions.consul.config_files.files import Definitions, read_definitions
from kvstore.extensions.consul.config_files.services import host_definitions
from kvstore.extensions.consul.local_agent.api import LocalApi
from kvstore.extensions.consul.local_agent.dns import DnsForwarder
from kvstore.extensions.consul.local_agent.members import (
    REGISTRATION,
    Credential,
    Members,
    Resource,
    protected,
)
from kvstore.extensions.consul.local_agent.state import TOKEN_KINDS, LocalState
from kvstore.extensions.consul.local_agent.sync import CatalogSync, Tokens
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.cross_origin import application_of
from kvstore.frontends.http.server import HttpServer
from kvstore.model.addresses import is_wildcard
from kvstore.model.checks.probes import Prober
from kvstore.model.checks.scheduler import ProbeRunner, Scheduler
from kvstore.server.binding import bind_all, bind_dns, check_free
from kvstore.server.exits import ServerStopError
from kvstore.server.urls import ListenUrl, check_advertised, parse_listen

_LOG = logging.getLogger(__name__)
_PORT_POLL_S: Final = 0.01
_STARTUP_SETTINGS: Final[Mapping[str, type]] = {
    **dict.fromkeys(("node_name", "advertise_addr", "bind_addr", "data_dir"), str),
    **dict.fromkeys(("enable_script_checks", "leave_on_terminate"), bool),
}
SETTINGS: Final[Mapping[str, type]] = {
    **_STARTUP_SETTINGS,
    **dict.fromkeys((f"acl.tokens.{each}" for each in TOKEN_KINDS), str),
    **dict.fromkeys(("acl_token", "acl_agent_token"), str),
    "acl.enable_token_persistence": bool,
    "node_meta": dict,
}
"""The settings in Consul's configuration files that have an effect."""


class LocalAgent:
    """Implements `kvstore.agent.addon.HostAgent`."""

    def __init__(self, options: Mapping[str, Any], session: Session) -> None:
        """Raises ConfigError or OSError."""
        self.drain_s: float = options["drain_s"]
        self._options, self._tls, self._own_token = options, session.tls, session.token
        self._found = read_definitions(options["consul_config"], SETTINGS)
        settings = self._found.settings
        if session.has_credentials and not self._own_token:
            self._found.warnings.append("--user does not apply to --listen-consul; use --token")
        scheme = "https" if self._tls["ca"] or self._tls["cert"] else "http"
        urls = _urls(options, "consul_endpoints", scheme) or [
            _with_port(each if "://" in each else f"{scheme}://{each}", 8500, 8501)
            for each in session.endpoints
        ]
        timeout_s = min(max(options["ttl_s"] / HEARTBEATS_PER_TTL, CALL_MIN_S), CALL_MAX_S)
        self._members = Members(
            list(dict.fromkeys(urls)),
            self._tls_context,
            timeout_s,
            has_certificate=bool(self._tls["cert"]),
        )
        self._listen = [*map(parse_listen, _urls(options, "listen_consul"))]
        self._listen_dns = [*map(parse_listen, _urls(options, "listen_dns"))]
        dns_urls = _urls(options, "dns_endpoints") or [
            _with_port(each, 8600, 8600) for each in urls
        ]
        self._dns_members = [
            (each.hostname or "", each.port or 0) for each in map(urlsplit, dns_urls)
        ]
        self._check_dns()
        self._dns = DnsForwarder(self._dns_members)
        self._dns_of = dict(zip(urls, self._dns_members, strict=False))
        name = options["node"] or settings.get("node_name") or socket.gethostname()
        address = options["address"] or settings.get("advertise_addr") or settings.get("bind_addr")
        if not address or is_wildcard(address.strip("[]")):
            address = detect_local_address(urls)
        elif "{{" in address:
            raise ConfigError(
                f"cannot evaluate the address template {address!r:.80}; set --address"
            )
        self._node = ConsulNode(name, address, meta=settings.get("node_meta"))
        self._files = host_definitions(self._found, address)
        self._leaves = settings.get("leave_on_terminate", True)
        default = Path(
            os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "kvstore"
        )
        directory = options["data_dir"] or settings.get("data_dir") or default
        self._path = Path(directory, "kvstore-agent.json")
        self._consul_directory = Path(settings.get("data_dir") or directory)
        self._tasks: list[asyncio.Task[None]] = []
        self._stack = AsyncExitStack()

    def _prefer_dns(self, url: str) -> None:
        """Moves DNS queries to the member at `url`, because one without a leader responds too."""
        on_host = [each for each in self._dns_members if each[0] == urlsplit(url).hostname]
        if member := on_host[0] if len(on_host) == 1 else self._dns_of.get(url):
            self._dns.prefer(member)

    def _check_dns(self) -> None:
        if self._options["dns_endpoints"] and not self._listen_dns:
            raise ConfigError("--dns-endpoints requires --listen-dns")
        for host, port in self._dns_members:
            for url in self._listen_dns:
                is_comparable = not is_wildcard(url.host) or host in (
                    "localhost",
                    "127.0.0.1",
                    "::1",
                )
                if is_comparable and url.conflicts_with(ListenUrl("", host, port)):
                    raise ConfigError(
                        f"--listen-dns forwards to itself at {host}:{port}; set --dns-endpoints"
                    )

    def _tokens(self, found: Definitions) -> Tokens:
        """As in Consul, a persisted token takes precedence, until the files have a new one."""
        persisted = {
            f"acl.tokens.{kind}": token
            for kind, (token, in_files) in self._state.tokens.items()
            if found.settings.get(f"acl.tokens.{kind}") in (None, in_files)
        }
        setting = (found.settings | persisted).get
        default = setting("acl.tokens.default") or setting("acl_token", "")
        own = self._own_token or default or None
        return Tokens(
            default,
            setting("acl.tokens.agent") or setting("acl_agent_token") or own,
            setting("acl.tokens.config_file_service_registration") or own,
        )

    def _tls_context(self) -> ssl.SSLContext:
        files = [self._tls[name] for name in ("ca", "cert", "key")]
        versions = tuple(os.stat(each).st_mtime_ns for each in files if each)
        return _load_tls(*files, self._tls["verify"], versions)

    async def dry_run(self) -> int:
        """Logs what would fail after a start, and returns the exit code. Changes nothing."""
        _warn(self._found)
        scheduler = Scheduler(Prober())
        try:
            self._load_state(scheduler)
        except StartError as error:
            _LOG.error("%s", error.message)
            return error.code
        finally:
            await scheduler.close()  # before any check has run
        state = self._state
        if state.is_provisional and not (self._consul_directory / "node-id").exists():
            _LOG.warning(
                "%s is not Consul's data directory; set --data-dir", self._consul_directory
            )
        problems = [
            f"check {each.id!r} would be critical; set --enable-script-checks"
            for each in state.checks.values()
            if each.definition.kind == "script" and not (each.from_file or state.allows_scripts)
        ]
        if not os.access(next(filter(os.path.exists, self._path.absolute().parents)), os.W_OK):
            problems.append(f"cannot write {self._path}; run as Consul's user, or set --data-dir")
        for what, token, access, needs in self._needed_permissions():
            try:
                denied = needs - await self._members.authorize(token, access, needs)
                problems += (
                    f"{what} lacks {kind}:{access} on {name!r}; grant it, or use another token"
                    for kind, name in map(protected, denied)
                )
            except ApiError as error:
                problems.append(f"cannot use {what}: {error.text}")
                if self._members.are_down:
                    break
        self._members.close()
        for problem in problems:
            _LOG.error("%s", problem)
        counts = len(state.services), len(state.checks), len(problems)
        _LOG.info("dry run, no changes made: %d services, %d checks, %d problems", *counts)
        return AgentExit.FAILED if problems else AgentExit.STOPPED

    def _needed_permissions(self) -> list[tuple[str, Credential, str, set[Resource]]]:
        """Returns the description of each token, the token, and the access that it needs."""
        tokens, node = self._tokens(self._found), {("node", self._node.name)}
        services = self._state.services
        names = {id_: (REGISTRATION, each.row["Service"]) for id_, each in services.items()}
        return [
            ("the agent token", tokens.agent, "write", node),
            ("the agent token", tokens.agent, "read", set(map(protected, names.values()))),
            ("the default token", tokens.default, "read", set()),
            *(
                (f"the token of service {id_!r}", tokens.of(each), "write", {names[id_]})
                for id_, each in services.items()
            ),
            *(
                (f"the token of check {each.id!r}", tokens.of(each), "write", node)
                for each in self._state.checks_of("")
            ),
        ]

    def wait_for_ports(self) -> None:
        """Blocks while another process has the ports or the state. `open` reports other errors."""
        while True:
            try:
                check_free([*self._listen, *self._listen_dns], "listen-consul")
                break
            except ServerStopError as error:
                if getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:
                    return
            time.sleep(_PORT_POLL_S)
        # An agent that stops releases its ports before it saves its state.
        with suppress(OSError), self._path.with_suffix(".lock").open("rb") as lock:
            lock_file(lock, wait=True)

    async def open(self, prober: ProbeRunner) -> None:
        options, stack = self._options, self._stack
        _warn(self._found)
        raise_file_limit()  # each blocking query takes two connections
        stack.callback(self._members.close)
        # The ports come first: while Consul's agent has them, its data directory can still change.
        try:
            sockets = [*map(stack.enter_context, bind_all(self._listen, "listen-consul"))]
            dns_sockets = bind_dns(self._listen_dns)
        except ServerStopError as error:
            raise StartError(AgentExit.FAILED, error.message) from None
        for each in sockets:
            each.listen(BACKLOG)  # clients wait from now on, instead of being refused
        scheduler = Scheduler(prober)
        stack.push_async_callback(scheduler.close)
        self._load_state(scheduler, locks=True)
        self._members.on_acl_mode = partial(setattr, self._state, "has_acls")
        state, name = self._state, self._node.name
        if not state.node_secret:
            state.node_secret = secrets.token_hex(16)
            state.node_id = "" if state.is_provisional else agent_id(name, "")  # from 1.0.0
        self._node = self._node._replace(id=agent_id(name, state.node_secret))
        self._sync = CatalogSync(
            self._state, self._members, self._node, self._tokens(self._found), options["ttl_s"]
        )
        stack.push_async_callback(self._save_or_discard)
        stack.push_async_callback(self._leave)
        policy = OriginPolicy(hosts=_items(options["host_whitelist"]), flags=["--host-whitelist"])
        self._api = LocalApi(self._state, self._sync, self._members, self.reload)
        server = HttpServer(application_of(self._api, policy), "consul")
        await server.prepare()
        stack.push_async_callback(server.stop)
        stack.callback(state.note_consul_files, self._consul_directory)
        await server.start(sockets)
        self._tasks.append(asyncio.create_task(self._dns.serve(dns_sockets)))
        _LOG.info("serving Consul's API on %s", options["listen_consul"])

    def _load_state(self, scheduler: Scheduler, *, locks: bool = False) -> None:
        settings, path = self._found.settings, self._path
        scripts = self._options["enable_script_checks"] or settings.get(
            "enable_script_checks", False
        )
        state = self._state = LocalState(path, scheduler, allows_scripts=scripts)
        try:
            state.apply_files(self._files)
        except ValueError as error:
            raise StartError(AgentExit.USAGE, f"--consul-config: {error}") from None
        if locks and self._options["wait_for_port"]:
            self._apply_files_after_wait()
        try:
            if locks:
                self._lock()
            state.load(self._consul_directory, self._found.settings)
        except (OSError, ValueError) as error:
            reason = "another agent is using it" if isinstance(error, BlockingIOError) else error
            raise StartError(
                AgentExit.FAILED,
                f"cannot load {path}: {reason}; correct that, or set another --data-dir",
            ) from None

    def _apply_files_after_wait(self) -> None:
        """Consul's agent may have reloaded the files. Its saved state refers to the new ones."""
        try:
            found = self._apply_files()
        except (ConfigError, OSError) as error:
            _LOG.error("cannot reload the definition files: %s; using the earlier ones", error)
            return
        found.warnings = [each for each in found.warnings if each not in self._found.warnings]
        _warn(found)
        self._found = found

    def _lock(self) -> None:
        """Locks the state file. If there is none at exit, what this has created is removed."""
        directories = [each for each in self._path.parents if not each.exists()]
        self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
        lock = os.open(self._state.lock_path, os.O_CREAT | os.O_WRONLY, 0o600)
        self._stack.callback(os.close, lock)
        lock_file(lock)

        @self._stack.callback
        def clean_up() -> None:
            with suppress(OSError):
                if not self._path.exists() and os.fstat(lock).st_mtime:
                    self._state.lock_path.unlink()
                    for each in directories:
                        each.rmdir()

    async def _save_or_discard(self) -> None:
        """A first start that has not registered the node leaves the host as it was."""
        await self._state.try_save()  # also waits for a write that is in progress
        if self._state.is_provisional and not self._sync.has_joined:
            self._path.unlink(missing_ok=True)

    async def run(self) -> None:
        sync = self._sync
        work = (
            sync.run(),
            sync.watch(),
            sync.send_heartbeats(),
            self._members.monitor(self._prefer_dns),
            self._state.maintain(),
            self._api.refresh_decisions(),
            self._api.watch_events(),
        )
        self._tasks += map(asyncio.create_task, work)
        await asyncio.gather(*self._tasks)

    def reload(self) -> None:
        found = self._apply_files()
        self._sync.tokens, self._sync.node = self._tokens(found), self._node
        _warn(found)
        _LOG.info("reloaded the definition files")

    def _apply_files(self) -> Definitions:
        """Reads the files again. Changes nothing if it raises ConfigError or OSError."""
        found = read_definitions(self._options["consul_config"], SETTINGS)
        try:
            self._state.apply_files(host_definitions(found, self._node.address))
        except ValueError as error:
            raise ConfigError(str(error)) from None
        self._node = self._node._replace(meta=found.settings.get("node_meta"))
        for name in _STARTUP_SETTINGS:
            if found.settings.get(name) != self._found.settings.get(name):
                found.warnings.append(f"{name} has changed, which takes effect at the next start")
        return found

    async def deregister(self) -> None:
        if self._leaves and self._sync.has_joined:
            self._sync.is_leaving = True
            await self._sync.flush()

    async def _leave(self) -> None:
        await cancel_and_wait(*self._tasks)
        if self._leaves and self._sync.has_joined:
            await self._sync.leave()

    async def close(self) -> None:
        await self._stack.aclose()


def _warn(found: Definitions) -> None:
    for warning in found.warnings:
        _LOG.warning("%s", warning)


@lru_cache(maxsize=1)
def _load_tls(
    ca: str | None, cert: str | None, key: str | None, verify: bool, _versions: object
) -> ssl.SSLContext:
    return member_context(ca, cert, key, verify=verify)


def _items(text: str | None) -> list[str]:
    return (text or "").replace(",", " ").split()


def _urls(options: Mapping[str, Any], name: str, scheme: str = "http") -> list[str]:
    """Returns an option's addresses as URLs. A port alone is on loopback."""
    urls = []
    for text in _items(options[name]):
        text = f"localhost:{text}" if text.isdigit() else text.rstrip("/")
        urls.append(url := text if "://" in text else f"{scheme}://{text}")
        is_listener = name.startswith("listen")
        try:
            (parse_listen if is_listener else check_advertised)(url)
            if not url.startswith("http://" if is_listener else "http"):
                raise ValueError(f"unsupported scheme in {url!r}; use host:port")
        except ValueError as error:
            raise ConfigError(f"--{name.replace('_', '-')}: {error}") from None
    return urls


def _with_port(url: str, port: int, tls_port: int) -> str:
    parts = urlsplit(url)
    if not (parts.scheme.startswith("http") and parts.hostname):
        raise ConfigError(f"endpoint {url} has no host; set --consul-endpoints")
    is_tls = parts.scheme == "https"
    return ListenUrl("", parts.hostname, 0, tls=is_tls).with_port(tls_port if is_tls else port).text
