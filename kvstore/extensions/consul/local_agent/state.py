"""The host's services and checks, which are the source of truth for its node in the catalog.

As in Consul, maintenance mode is a critical check. What does not come from a definition file is
saved in the state file, together with the results of TTL checks.

A change that is accepted while no member responds is also recorded as `Deferred`, with the
definition that it has replaced. The members authorize it before each attempt to write it, and it is
undone if they deny it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.agent.health import LOCAL_HOST
from kvstore.base.atomic_files import sync_directory, write_atomic
from kvstore.base.bounded_cache import BoundedCache
from kvstore.base.paths import exists
from kvstore.base.tasks import shielded
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import ALIVE, MAINTENANCE
from kvstore.extensions.consul.checks.definitions import CheckDefinition, CheckRequest
from kvstore.extensions.consul.checks.states import EXPIRED, SERVICE_MAINTENANCE, consul_output
from kvstore.extensions.consul.config_files.services import HostDefinitions, check_request
from kvstore.extensions.consul.http.body_fields import AGENT_CHECK, AGENT_SERVICE
from kvstore.extensions.consul.model.services import instance_of, service_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.spec import Check
from kvstore.model.checks.thresholds import (
    CheckStatus,
    ProbeResult,
    ThresholdState,
    truncate_output,
)
from kvstore.model.instances import check as check_instance
from kvstore.model.instances import encode
from kvstore.model.limits import CHECKS_MAX, VALUE_BYTES_MAX
from kvstore.registry.service import address_and_ports

_LOG = logging.getLogger(__name__)
_FORMAT: Final = 1
TOKEN_KINDS: Final = ("default", "agent", "config_file_service_registration")
_RESULT_BYTES: Final = 512
"""Space in the catalog for a check's result without its output."""
_CORRUPTION: Final = (
    LookupError,
    TypeError,
    AttributeError,
    ArithmeticError,
    RecursionError,
    ApiError,
)
_THRESHOLDS: Final = {
    "passing": CheckStatus.UP,
    "warning": CheckStatus.DEGRADED,
    "critical": CheckStatus.DOWN,
}
_STATUSES: Final = {value: name for name, value in _THRESHOLDS.items()}


@dataclass(slots=True)
class LocalService:
    """A service. Two are equal if they are defined alike."""

    fields: Mapping[str, Any] = field(repr=False)
    """The definition as in `HostDefinitions`, with its `Token`."""
    from_file: bool = False
    row: dict[str, Any] = field(init=False, compare=False)
    """The service as the catalog should have it, which includes overridden tags."""
    size_bytes: int = field(init=False, compare=False)
    is_pending: bool = field(default=True, compare=False)
    """Whether this definition has yet to replace the catalog's."""

    def __post_init__(self) -> None:
        instance = instance_of(self.fields, "localhost")
        address, ports = address_and_ports(instance)
        check_instance(instance := instance._replace(address=address, ports=ports))
        self.size_bytes = len(encode(instance))
        self.row = service_of(instance)


class LocalCheck:
    """A check and its latest result."""

    def __init__(self, fields: Mapping[str, Any], from_file: bool = False) -> None:
        """`fields` is as in `HostDefinitions`. Raises `ApiError` or ValueError."""
        self.fields, self.from_file = fields, from_file
        self.id: str = fields["CheckID"]
        self.service_id: str = fields["ServiceID"]
        self.is_maintenance = "Maintenance" in fields
        if self.is_maintenance:
            name = f"{'Service' if self.service_id else 'Node'} Maintenance Mode"
            request = CheckRequest(
                CheckDefinition(self.id, name, "maintenance", fields["Maintenance"])
            )
        elif self.id in (ALIVE, MAINTENANCE) or self.id.startswith(SERVICE_MAINTENANCE):
            raise ValueError(f"check ID {self.id!r:.80} is reserved; choose another")
        else:
            request = check_request(fields)
        self.definition, self.probe, self.status, self.output = request
        self.size_bytes = len(json.dumps(self.definition)) + _RESULT_BYTES
        self.since = time.monotonic()
        """When the status last changed."""
        self.expiry: asyncio.TimerHandle | None = None
        self.is_decided = self.probe is None
        """Whether the status comes from enough results, or is still the initial one."""


class Deferred(NamedTuple):
    """A change to one service or check that no member has authorized yet."""

    key: tuple[str, str]
    """`ServiceID` or `CheckID`, and the ID."""
    previous: LocalService | LocalCheck | None
    token: str
    needs: Sequence[tuple[str, str]]
    """The resources that the token must be allowed to write."""


class Removal(NamedTuple):
    """What the agent needs to remove a service or check from the catalog."""

    owner: str = ""
    """The ID of a check's service."""
    tokens: Sequence[str] = ()
    """The tokens to try besides those in the settings."""


def removal_of(definition: LocalService | LocalCheck) -> Removal:
    owner = definition.service_id if isinstance(definition, LocalCheck) else ""
    return Removal(owner, [definition.fields.get("Token", "")])


def maintenance_id(service_id: str) -> str:
    """Returns the ID of the maintenance check of a service, or of the node for ""."""
    return SERVICE_MAINTENANCE + service_id if service_id else MAINTENANCE


def parse_state(content: bytes) -> dict[str, Any]:
    """Parses a state file. A TTL result is a status, an output and the Unix time of its expiry.
    Raises ValueError."""
    try:
        saved: dict[str, Any] = {"tokens": {}, "deferred": [], "grants": [], "adopted": None}
        saved |= json.loads(content)
        if saved["format"] != _FORMAT:
            raise ValueError("it was written by a later version")
        kinds = {"ServiceID": LocalService, "CheckID": LocalCheck}
        return {
            **saved,
            "services": [*map(LocalService, saved["services"])],
            "checks": [*map(LocalCheck, saved["checks"])],
            "results": {
                id_: (_STATUSES[_THRESHOLDS[status]], str(output), float(expires))
                for id_, (status, output, expires) in saved["results"].items()
            },
            "tokens": {name: (str(new), old) for name, (new, old) in saved["tokens"].items()},
            "removals": {
                (kind, id_): Removal(owner, [*map(str, tokens)])
                for (kind, id_), (owner, tokens) in saved.get("removals", ())
            },
            "grants": [*map(str, saved["grants"])],
            "deferred": [
                Deferred((kind, id_), old and kinds[kind](*old), token, [*map(tuple, needs)])
                for (kind, id_), old, token, needs in saved["deferred"]
            ],
        }
    except _CORRUPTION:
        raise ValueError("it is corrupt") from None


def _files_in(folder: Path) -> list[Path]:
    paths = sorted(folder.iterdir()) if exists(folder) else []
    return [each for each in paths if each.is_file() and each.suffix != ".tmp"]


def _digests(directory: Path) -> list[str]:
    """Returns digests of Consul's data directory: first of the gossip snapshot, which each run of
    its agent changes, then of each folder of definitions, the tokens and each TTL result. Raises
    OSError. A folder's modification time reveals changes that have restored its contents."""
    folders = filter(exists, (directory / "services", directory / "checks"))
    files = directory / "acl-tokens.json", *_files_in(directory / "checks/state")
    groups = {"serf": [*filter(exists, [directory / "serf/local.snapshot"])]}
    groups |= {f"{each.name} {each.stat().st_mtime_ns}": _files_in(each) for each in folders}
    groups |= {each.name: [each] for each in files if exists(each)}
    return [
        sha256(ascii([name, *map(Path.read_bytes, paths)]).encode()).hexdigest()[:16]
        for name, paths in groups.items()
    ]


def _has_consul_served(directory: Path, known: Collection[str]) -> bool:
    """Returns whether Consul's agent has run, and has other definitions or results than `known`.
    Neither suffices: an operator may delete the files, or that agent may only start and discard
    its expired results."""
    try:
        run, *contents = (each not in known for each in _digests(directory))
    except OSError:  # Consul's files are no longer required
        return False
    return run and any(contents) and exists(directory / "serf/local.snapshot")


def state_of_consul(
    directory: Path, settings: Mapping[str, Any], file_ids: Iterable[str]
) -> dict[str, Any]:
    """Converts what a Consul agent has saved in its data directory to the fields of a state file.
    `settings` and the service IDs are those in its configuration files. Raises OSError or
    ValueError."""
    owners = {"", *file_ids}
    state: dict[str, Any] = {"services": [], "checks": [], "results": {}, "tokens": {}}
    try:
        for folder in ("services", "checks", "checks/state"):
            for path in _files_in(directory / folder):
                _adopt(json.loads(path.read_bytes()), state, owners)
        path = directory / "acl-tokens.json"
        if settings.get("acl.enable_token_persistence") and exists(path):
            for kind, token in json.loads(path.read_bytes()).items():
                if token and kind in TOKEN_KINDS and token.isprintable():
                    state["tokens"][kind] = token, settings.get(f"acl.tokens.{kind}")
    except (ValueError, *_CORRUPTION) as error:
        raise ValueError(f"cannot adopt Consul's {path} ({error})") from None
    return {**state, "format": _FORMAT}


def _adopt(saved: Mapping[str, Any], state: Mapping[str, Any], owners: set[str]) -> None:
    fields = {"Token": saved.get("Token", "")}
    if service := saved.get("Service"):
        if service.get("Kind"):
            _LOG.warning("not adopting service %r, which needs Consul's mesh", service["ID"])
            return
        fields |= AGENT_SERVICE.read_known(service) | {"Service": service["Service"]}
        state["services"].append(LocalService(fields).fields)
        owners.add(service["ID"])
    elif check := saved.get("Check"):
        if check["ServiceID"] not in owners:
            return  # goes with its service, and may be an alias check
        kind = saved["ChkType"]
        fields = AGENT_CHECK.read_known(kind) | fields if kind else {"Maintenance": check["Notes"]}
        fields |= {name: check[name] for name in ("CheckID", "ServiceID", "Name", "Notes")}
        state["checks"].append(LocalCheck(fields).fields)
    else:
        state["results"][saved["CheckID"]] = saved["Status"], saved["Output"], saved["Expires"]


class LocalState:
    """Holds the services and runs the checks."""

    def __init__(self, path: Path, scheduler: Scheduler, *, allows_scripts: bool) -> None:
        """`allows_scripts` applies to checks that do not come from files."""
        self.services: dict[str, LocalService] = {}
        self.checks: dict[str, LocalCheck] = {}
        self.changed = asyncio.Event()
        """Set and replaced when something changes that the catalog must have."""
        self.allows_scripts = allows_scripts
        self.node_secret = ""
        self.node_id = ""
        """The ID with which the node was last registered."""
        self.has_acls = True
        """Whether the members had ACLs enabled when they last responded."""
        self.tokens: dict[str, tuple[str, str | None]] = {}
        """By kind, a token that Consul had persisted, and the one in the files at that time."""
        self.removed: dict[tuple[str, str], Removal] = {}
        """By `Deferred.key`, what is no longer defined, but may still be in the catalog."""
        self.deferred: list[Deferred] = []
        self.replaying: dict[tuple[str, str], Deferred] = {}
        """By key, the deferred changes that are authorized, but not yet in the catalog."""
        self.decisions: BoundedCache[str, bool] = BoundedCache(limits.DECISIONS_MAX)
        """The members' last decisions, by the access and the digests of the token and resource."""
        self.is_provisional = False
        """Whether this is a first start, in which no client has changed anything yet."""
        self.lock_path = path.with_suffix(".lock")
        """The lock file. Its modification time is 0 while the state file lacks a failure."""
        self._adopted: list[str] | None = None
        """The `_digests` of Consul's files when this agent last had the ports."""
        self._path = path
        self._scheduler = scheduler
        self._saving = asyncio.Lock()
        self._is_saved = True
        self._saved_attributes: object = ("", "", True, 0, [])

    def notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    def checks_of(self, service_id: str) -> list[LocalCheck]:
        return [each for each in self.checks.values() if each.service_id == service_id]

    # ---- definitions -----------------------------------------------------------------------

    def update(
        self,
        services: Iterable[LocalService] = (),
        checks: Iterable[LocalCheck] = (),
        *,
        without_services: Collection[str] = (),
        without_checks: Collection[str] = (),
        is_limited: bool = True,
    ) -> None:
        """Removes and then adds definitions. Checks go with their service, and a redefined check
        keeps its result. Changes nothing if it raises ValueError."""
        before = self.definitions()
        new_services = {
            id_: each for id_, each in self.services.items() if id_ not in without_services
        }
        for service in services:
            old = self.services.get(service.row["ID"])
            # Only a reload leaves overridden tags alone.
            new_services[service.row["ID"]] = (
                old if old and old == service and old.from_file else service
            )
        kept = [each for each in self.checks.values() if each.id not in without_checks]
        new_checks = {
            each.id: each
            for each in (*kept, *checks)
            if not each.service_id or each.service_id in new_services
        }
        if is_limited:
            _check_limits(new_services, new_checks.values())
        self.services = new_services
        for id_ in self.checks.keys() - new_checks.keys():
            self._stop(self.checks.pop(id_))
        for check in new_checks.values():
            if check is not self.checks.get(check.id):
                self._start(check)
        after = self.definitions()
        self.removed |= {key: removal_of(before[key]) for key in before.keys() - after.keys()}
        self.removed = {key: each for key, each in self.removed.items() if key not in after}
        self._is_saved = False
        self.notify()

    def apply_files(self, files: HostDefinitions) -> None:
        """Replaces the definitions that come from files. Raises ValueError."""
        self.update(
            [LocalService(each.fields, True) for each in files.services.values()],
            [LocalCheck(each.fields, True) for each in files.checks.values()],
            without_services={id_ for id_, each in self.services.items() if each.from_file},
            without_checks={id_ for id_, each in self.checks.items() if each.from_file},
        )

    def definitions(self) -> dict[tuple[str, str], LocalService | LocalCheck]:
        """Returns the services and checks by their `Deferred.key`."""
        return {
            **{("ServiceID", id_): each for id_, each in self.services.items()},
            **{("CheckID", id_): each for id_, each in self.checks.items()},
        }

    def settle(self, allowed: Sequence[bool]) -> None:
        """Applies the members' decisions on all deferred changes. Each definition goes back to its
        last allowed change, which is then `replaying`."""
        undone = {}
        for change, is_allowed in zip(self.deferred[::-1], allowed[::-1], strict=True):
            if is_allowed:
                self.replaying.setdefault(change.key, change)
            elif change.key not in self.replaying:
                _LOG.warning(
                    "undoing the change to %s %r, which its token may not make", *change.key
                )
                undone[change.key] = change.previous
        self.deferred = []
        if undone:
            self.update(
                [each for each in undone.values() if isinstance(each, LocalService)],
                [each for each in undone.values() if isinstance(each, LocalCheck)],
                without_services=[id_ for kind, id_ in undone if kind == "ServiceID"],
                without_checks=[id_ for kind, id_ in undone if kind == "CheckID"],
                is_limited=False,
            )

    # ---- checks ----------------------------------------------------------------------------

    def _start(self, check: LocalCheck) -> None:
        if old := self.checks.get(check.id):
            if check.from_file and old.from_file and check.fields == old.fields:
                return
            self._stop(old)
            check.status, check.output, check.since = old.status, old.output, old.since
        self.checks[check.id] = check
        if check.definition.kind == "script" and not (check.from_file or self.allows_scripts):
            self._set_result(check, "critical", "not run without --enable-script-checks")
        elif check.probe:
            tally, on_result = (
                ThresholdState(_THRESHOLDS[check.status]),
                partial(self._on_probe, check, check.probe),
            )
            self._scheduler.add(check.id, check.probe, LOCAL_HOST, on_result, tally=tally)
        elif not check.is_maintenance:
            self._expire_after(check, check.fields["TTL"])

    def _stop(self, check: LocalCheck) -> None:
        self._scheduler.remove(check.id)
        if check.expiry:
            check.expiry.cancel()

    def _on_probe(
        self, check: LocalCheck, spec: Check, tally: ThresholdState, result: ProbeResult
    ) -> None:
        probe = None if check.definition.kind == "script" else spec
        output = consul_output(
            check.definition, probe, f"{result.summary}\n{result.output}".strip()
        )
        needed = spec.healthy_after if tally.good else spec.unhealthy_after
        self._set_result(check, _STATUSES[tally.status], output, tally.streak >= needed)

    def resume(self, check: LocalCheck, status: str, output: str) -> None:
        """Continues a check from the result that it had before the agent started."""
        if status != check.status:
            self._set_result(check, status, output)
            self._start(self.checks.pop(check.id))

    def update_ttl(self, check: LocalCheck, status: str, output: str) -> None:
        """Sets the result of a TTL check, and restarts its TTL."""
        self._set_result(check, status, consul_output(check.definition, None, output))
        self._expire_after(check, check.fields["TTL"])
        self._is_saved = False

    def _expire_after(self, check: LocalCheck, seconds: float) -> None:
        self._stop(check)
        output = check.output or EXPIRED
        if not output.startswith(EXPIRED):
            output = f"{EXPIRED} (last output before timeout follows): {output}"
        check.expiry = asyncio.get_running_loop().call_later(
            seconds, self._set_result, check, "critical", output
        )

    def _set_result(
        self, check: LocalCheck, status: str, output: str, is_decided: bool = True
    ) -> None:
        if is_decided and not check.is_decided:
            check.is_decided = True
            self.notify()
        if status != check.status:
            check.since = time.monotonic()
            level = logging.INFO if status == "passing" else logging.WARNING
            _LOG.log(level, "check %r is %s", check.id, status)
        if status != check.status or (output and not check.output):
            self.notify()
        check.status, check.output = status, truncate_output(output.encode(errors="replace"))

    async def maintain(self) -> None:
        """Applies DeregisterCriticalServiceAfter and saves TTL results, until canceled."""
        while True:
            await asyncio.sleep(limits.SWEEP_S)
            for check in list(self.checks.values()):
                is_overdue = 0 < check.definition.after_s < time.monotonic() - check.since
                if is_overdue and check.status == "critical" and check.service_id in self.services:
                    _LOG.warning(
                        "deregistering %r: check %r was critical for too long",
                        check.service_id,
                        check.id,
                    )
                    self.update(without_services=(check.service_id,))
            await self.try_save()

    # ---- the state file --------------------------------------------------------------------

    def load(self, consul_directory: Path, settings: Mapping[str, Any]) -> None:
        """Restores the state file, or adopts the state of Consul's agent if that has served the
        host last. Writes nothing. Raises OSError or ValueError."""
        self.is_provisional = not exists(self._path)
        saved = {} if self.is_provisional else parse_state(content := self._path.read_bytes())
        known = saved.get("adopted")
        if has_served := known is not None and _has_consul_served(consul_directory, known):
            _LOG.warning("Consul's agent has run since the last start; adopting its state again")
        if self.is_provisional or has_served:
            identity = {name: saved.get(name, "") for name in ("node_id", "node_secret")}
            adopted = state_of_consul(consul_directory, settings, self.services)
            content = json.dumps(adopted | identity).encode()
        self.restore(content)
        self.note_consul_files(consul_directory)

    def note_consul_files(self, directory: Path) -> None:
        """Records Consul's files as outdated. Call it only while this agent has the ports."""
        with suppress(OSError):
            self._adopted, self._is_saved = _digests(directory), False

    def restore(self, content: bytes) -> None:
        """Adds a saved state to that from the files, which takes precedence. Raises ValueError."""
        saved = parse_state(content)
        services, checks, results = saved["services"], saved["checks"], saved["results"]
        self.node_id, self.node_secret = saved.get("node_id", ""), saved.get("node_secret", "")
        self.tokens, self.deferred = saved["tokens"], saved["deferred"]
        self.has_acls = saved.get("has_acls") is not False
        for key in saved["grants"]:
            self.decisions.put(key, True)
        self._adopted = saved["adopted"]
        self.removed |= saved["removals"]  # `update` discards those that are still defined
        is_outdated = exists(self.lock_path) and not self.lock_path.stat().st_mtime
        for check in (*checks, *(each.previous for each in self.deferred)):
            if isinstance(check, LocalCheck):
                check.status = "critical"  # its initial status may be long outdated
        self.update(
            [each for each in services if each.row["ID"] not in self.services],
            [each for each in checks if each.id not in self.checks],
        )
        for check in self.checks.values():
            if check.expiry and is_outdated:
                check.status = "critical"
            elif check.expiry and check.id in results:
                status, check.output, expires = results[check.id]
                left_s = min(expires - time.time(), check.fields["TTL"])
                check.status = status if left_s > 0 else "critical"
                self._expire_after(check, left_s)
        # The catalog's overridden tags outlast a restart, unless the file's have been edited.
        saved_tags = saved.get("file_tags")
        for id_, service in self.services.items():
            tags = service.fields.get("Tags")
            service.is_pending = isinstance(saved_tags, dict) and saved_tags.get(id_, tags) != tags

    async def try_save(self) -> str:
        """Makes the state durable. Logs and returns the reason if that fails."""
        return await shielded(self._save())

    async def _save(self) -> str:
        async with self._saving:
            unwritten = len(self.replaying) + len(self.deferred) + len(self.removed)
            attributes = self.node_id, self.node_secret, self.has_acls, unwritten, self._grants()
            try:
                if not self._is_saved or attributes != self._saved_attributes:
                    self._is_saved, self._saved_attributes = True, attributes
                    await asyncio.to_thread(self._write, self._document())
            except OSError as error:
                self._is_saved = False
                if any(each.expiry and each.status != "passing" for each in self.checks.values()):
                    with suppress(OSError):  # this needs no free space
                        os.utime(self.lock_path, (0, 0))
                _LOG.error("%s", problem := f"cannot write {self._path}: {error.strerror}")
                return problem
        return ""

    def _grants(self) -> list[str]:
        """Returns the latest decisions that allow a write, for a restart during an outage."""
        keys = filter(self.decisions.get, self.decisions.list_keys())
        return sorted([each for each in keys if each.startswith("write")][-limits.GRANTS_MAX :])

    def _document(self) -> dict[str, Any]:
        to_unix_s = time.time() - asyncio.get_running_loop().time()
        return {
            "format": _FORMAT,
            "node_id": self.node_id,
            "node_secret": self.node_secret,
            "has_acls": self.has_acls,
            "tokens": self.tokens,
            "grants": self._grants(),
            "adopted": self._adopted,
            # A definition may have left the files by the next start.
            "removals": [
                *self.removed.items(),
                *(
                    (key, removal_of(each))
                    for key, each in self.definitions().items()
                    if each.from_file
                ),
            ],
            "deferred": [
                (key, old and (old.fields, old.from_file), token, needs)
                for key, old, token, needs in (*self.replaying.values(), *self.deferred)
            ],
            "services": [each.fields for each in self.services.values() if not each.from_file],
            "checks": [each.fields for each in self.checks.values() if not each.from_file],
            "file_tags": {
                id_: each.fields.get("Tags")
                for id_, each in self.services.items()
                if each.from_file
            },
            "results": {
                each.id: (each.status, each.output, each.expiry.when() + to_unix_s)
                for each in self.checks.values()
                if each.expiry
            },
        }

    def _write(self, document: Mapping[str, Any]) -> None:
        write_atomic(self._path, json.dumps(document).encode(), 0o600)
        sync_directory(self._path.parent)
        self.lock_path.touch(0o600)


def _check_limits(services: Mapping[str, LocalService], checks: Collection[LocalCheck]) -> None:
    sizes = Counter({id_: each.size_bytes for id_, each in services.items()})
    for check in checks:
        sizes[check.service_id] += check.size_bytes
    counts = Counter(each.service_id for each in checks if not each.is_maintenance)
    for what, count, limit in (
        ("services", len(services), limits.LOCAL_SERVICES_MAX),
        ("checks", counts.total(), limits.LOCAL_CHECKS_MAX),
        *(
            (f"bytes in {id_ or 'the node'!r:.80} and its checks", n, VALUE_BYTES_MAX)
            for id_, n in sizes.most_common(1)
        ),
        # One of the catalog's checks is reserved for maintenance mode.
        *(
            (f"checks of service {id_!r:.80}", n, CHECKS_MAX - 1)
            for id_, n in counts.items()
            if id_
        ),
    ):
        if count > limit:
            raise ValueError(f"too many {what}: {count} (limit {limit})")
