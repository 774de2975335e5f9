"""The catalog: each member's view of all services, always in memory, fed by what is applied.

Rules:
1. *In step.* A change is in the catalog before this member answers the client that asked for it.
2. *Bytes first.* The JSON of an instance is kept as it is stored, and read when it is first needed.
   A value that is no instance is kept with its problem, which is reported and does no harm.
3. *Only answers count.* A service gets a new revision, and its subscribers hear of it, when its
   answer changes. Writing the same value again is no change, and neither is a change of another
   service.
4. The catalog answers from what it has, whether there is a leader or not.

When there are too many changes to list, or a snapshot has replaced the state, everything is read
anew, in slices. Meanwhile the old content goes on answering, and what is applied waits for the end
of that.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.values import json_object
from kvstore.errors import STOPPED, EtcdError
from kvstore.model import names
from kvstore.model.instances import Instance, Invalid, Reason
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.registry.catalog_entries import Delta, Entry, GuardNote, Service, Subscription, Told
from kvstore.registry.catalog_tables import Documents, Places, Stored
from kvstore.registry.guard import GuardSettings
from kvstore.registry.lifecycle import reason_of
from kvstore.registry.limits import REBUILD_RETRY_S, REBUILD_SLICE_INSTANCES
from kvstore.registry.vacant_services import VacantServices
from kvstore.store.machine import DELETE, Change, Job, View

if TYPE_CHECKING:
    from kvstore.store.node.node import Node

__all__ = ("Catalog", "Delta", "Entry", "GuardNote", "Service", "Subscription")

_LOG = logging.getLogger(__name__)
_ROOT: Final = b"/kvstore/"
_ROOT_END: Final = b"/kvstore0"
_BEHIND_USAGE: Final = names.USAGE_PREFIX[:-1] + b"0"


class Catalog:
    """All services of the cluster, as of what this member has applied."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._content = _Content()
        self._loading = False
        self._again = False
        self._buffer: list[Change] = []
        self._expected: dict[InstanceName, tuple[bytes, Instance]] = {}
        self._ready = asyncio.Event()
        self._in_step = asyncio.Event()
        self._everybody: dict[Subscription, None] = {}
        self.document_followers: list[Callable[[], None]] = []
        """These are called when a document of the mesh has changed. Like `Told`, they only schedule
        work."""
        self.gateway_followers: list[Callable[[Sequence[bytes] | None], None]] = []
        """The same for `gateway`, with the keys that have changed; None: all may have changed."""
        self._by_service: dict[ServiceName, dict[Subscription, None]] = {}
        self.vacant: Final = VacantServices(node, self)

    # ---- readings --------------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        """False until the content was read for the first time, by a member that has `joined`.

        A member that was just added does not have everything yet, so it must not say what is
        missing.
        """
        return self._ready.is_set()

    async def wait_ready(self) -> None:
        """Returns once there is something to answer from."""
        await self._ready.wait()

    async def wait_in_step(self) -> None:
        """Returns once the catalog is as new as this member's state, and not while it is read
        anew."""
        await self._in_step.wait()

    async def catch_up(self) -> None:
        """Returns once the catalog is as new as the cluster was at the call."""
        await self._node.linearize()
        await self._in_step.wait()

    @property
    def revision(self) -> int:
        """The store's revision that the content is as of."""
        return max(self._content.revision, 0 if self._loading else self._node.revision)

    @property
    def services(self) -> Mapping[ServiceName, Service]:
        """Every service that has an instance, by name; a live view."""
        return self._content.services

    def service(self, name: ServiceName) -> Service | None:
        """One service; None if nothing is known of it."""
        return self._content.services.get(name)

    def entries(self, name: ServiceName) -> list[Entry]:
        """The instances of a service as of now."""
        service = self._content.services.get(name)
        return list(service.entries.values()) if service is not None else []

    def service_revision(self, name: ServiceName) -> int:
        """When the answer for this service last changed, also if it has no instance."""
        service = self._content.services.get(name)
        return service.revision if service is not None else self._content.floor

    def entry(self, name: InstanceName) -> Entry | None:
        """One instance."""
        service = self._content.services.get(name.of)
        return service.entries.get(name.id) if service is not None else None

    def on_lease(self, lease: int) -> Entry | None:
        """The instance that the registry put on this lease."""
        entry = self._content.by_lease.get(lease)
        return entry if entry is not None and entry.owned else None

    @property
    def instances(self) -> int:
        """How many instances there are."""
        return self._content.count

    @property
    def namespaces(self) -> list[str]:
        """All namespaces there are, `default` first."""
        return [DEFAULT_NAMESPACE, *sorted(self._content.namespaces - {DEFAULT_NAMESPACE})]

    def has_namespace(self, namespace: str) -> bool:
        """Whether instances may be registered there."""
        return namespace == DEFAULT_NAMESPACE or namespace in self._content.namespaces

    def knows_namespace(self, namespace: str) -> bool:
        """Whether it makes sense to ask for it: it is declared, or there is something in it."""
        return self.has_namespace(namespace) or any(
            name.namespace == namespace for name in self._content.services
        )

    def has_settings(self, name: ServiceName) -> bool:
        """Whether a service has settings of its own that can be read."""
        return name in self._content.settings

    def settings(self, name: ServiceName) -> GuardSettings:
        """The settings of a service's guard; the defaults if there are none that can be read."""
        return self._content.settings.get(name, _DEFAULTS)

    @property
    def guards(self) -> Mapping[ServiceName, GuardNote]:
        """Services of which a guard holds instances."""
        return self._content.guards

    @property
    def checkers(self) -> frozenset[int]:
        """The members that run agentless checks, as all members see it at the same revision."""
        return self._content.checkers

    @property
    def tls_checkers(self) -> frozenset[int]:
        """Those of them that obey what a check says about TLS. Older members do not."""
        return self._content.tls_checkers

    @property
    def documents(self) -> Documents:
        """The documents of the mesh; a live view."""
        return self._content.documents

    @property
    def gateway(self) -> Mapping[bytes, Stored]:
        """Plans, clients and quotas of the gateways, by key; a live view."""
        return self._content.gateway.by_key

    @property
    def addresses(self) -> Mapping[ServiceName, str]:
        """Where sidecars take calls to services, on whatever machine."""
        return self._content.places.addresses

    @property
    def nodes(self) -> Mapping[str, tuple[bytes, bytes]]:
        """What clients of Consul say of machines: key and value, by the name in lower case."""
        return self._content.places.nodes

    @property
    def strays(self) -> Mapping[bytes, str]:
        """Keys under the registry's prefixes that are none of its keys, and why."""
        return self._content.strays

    # ---- subscribing -----------------------------------------------------------------------

    def subscribe(self, told: Told, service: ServiceName | None = None) -> Subscription:
        """Calls `told` with the changes of one service, or of all."""
        if service is None:
            subscription = Subscription(told, self._everybody)
            self._everybody[subscription] = None
        else:
            among = self._by_service.setdefault(service, {})
            none_left = partial(self._by_service.pop, service)
            subscription = Subscription(told, among, none_left)
            among[subscription] = None
        return subscription

    def _tell(self, deltas: list[Delta]) -> None:
        for subscription in list(self._everybody):
            subscription.told(deltas)
        if not self._by_service:
            return
        by_service: dict[ServiceName, list[Delta]] = {}
        for delta in deltas:
            service = delta.name.of
            if service in self._by_service:
                by_service.setdefault(service, []).append(delta)
        for service, some in by_service.items():
            self._tell_service(service, some)

    def _tell_service(self, service: ServiceName, deltas: list[Delta] | None) -> None:
        for subscription in list(self._by_service.get(service, ())):
            subscription.told(deltas)

    def _tell_all_anew(self) -> None:
        self._tell_of_documents()
        self._tell_of_gateway(None)
        for subscription in list(self._everybody):
            subscription.told(None)
        for service in list(self._by_service):
            self._tell_service(service, None)

    def _tell_of_documents(self) -> None:
        for told in self.document_followers:
            told()

    def _tell_of_gateway(self, keys: Sequence[bytes] | None) -> None:
        for told in self.gateway_followers:
            told(keys)

    # ---- what the member tells -------------------------------------------------------------

    def expect(self, value: bytes, instance: Instance) -> None:
        """Takes an instance whose value is about to be written, so that nobody here needs to read
        it."""
        self._expected[instance.name] = (value, instance)

    def expect_no_more(self, name: InstanceName) -> None:
        """Forgets what `expect` took: the value was written, or it will not be."""
        self._expected.pop(name, None)

    def changed(self, changes: Sequence[Change] | None) -> None:
        """Takes in what was applied (see `member_hooks`)."""
        if changes is None:
            self.load()
            return
        if changes and not self._loading:
            # If everything has to be read anew, the present content is still as of this revision.
            self._content.revision = max(self._content.revision, changes[-1].revision)
        ours = [change for change in changes if change.key.startswith(_ROOT)]
        if self._loading:
            self._buffer += ours
        elif ours:
            self._apply(ours)

    def members_changed(self) -> None:
        """Called when this member may have caught up, and counts as one now (see
        `member_hooks`)."""
        if not self._ready.is_set() and self._in_step.is_set() and self._node.joined:
            self._ready.set()
            self._tell_all_anew()

    def _apply(self, changes: Sequence[Change]) -> None:
        deltas: list[Delta] = []
        documents_revision = self._content.documents.revision
        gateway_revision = self._content.gateway.revision
        view: View | None = None
        try:
            for change in changes:
                gone: Reason | None = None
                if change.kind == DELETE and change.key.startswith(names.SERVICES_PREFIX):
                    view = view or self._node.machine.view()
                    gone = _why_gone(view, change)
                delta = self._content.take(change, gone)
                if delta is None:
                    continue
                deltas.append(delta)
                if self._expected and delta.after is not None:
                    self._recognise(delta.after)
        finally:
            if view is not None:
                view.close()
        if deltas:
            self._tell(deltas)
        if self._content.documents.revision != documents_revision:
            self._tell_of_documents()
        if self._content.gateway.revision != gateway_revision:
            keys = [each.key for each in changes if each.key.startswith(names.GATEWAY_PREFIX)]
            self._tell_of_gateway(keys)

    def _recognise(self, entry: Entry) -> None:
        expected = self._expected.get(entry.name)
        if expected is not None and expected[0] == entry.value:
            entry.is_known_as(expected[1])

    # ---- reading everything ----------------------------------------------------------------

    def load(self) -> None:
        """Reads the whole content anew; the present one answers until then."""
        self._buffer.clear()
        if self._loading:
            self._again = True
            return
        self._loading = True
        self._in_step.clear()
        self._again = False
        self._node.read(_read_everything, self._loaded, linearizable=False)

    def _loaded(self, content: _Content | None, error: EtcdError | None) -> None:
        if error == STOPPED:
            return
        self._loading = False
        if content is None or self._again:
            if error is not None:
                _LOG.info("reading the services again: %s", error)
            self._loading = True
            asyncio.get_running_loop().call_later(REBUILD_RETRY_S, self._retry)
            return
        self._content = content
        buffer, self._buffer = self._buffer, []
        for change in buffer:
            if change.revision > content.revision:
                # No reasons are needed: all subscribers read everything anew.
                self._content.take(change, Reason("deregistered"))
        content.revision = max(content.revision, self._node.revision)
        self._in_step.set()
        if self._node.joined:
            self._ready.set()
        self._tell_all_anew()

    def _retry(self) -> None:
        self._loading = False
        if not self._node.stopped:
            self.load()


_DEFAULTS = GuardSettings()


class _Content:
    """The tables themselves."""

    def __init__(self) -> None:
        self.revision = 0
        """The revision that they are as of."""
        self.floor = 0
        """For services without an instance: their answer has not changed after this revision."""
        self.services: dict[ServiceName, Service] = {}
        self.count = 0
        self.by_lease: dict[int, Entry] = {}
        """If several keys are on one lease, this has the one that was put last."""
        self.namespaces: set[str] = set()
        self.settings: dict[ServiceName, GuardSettings] = {}
        self.guards: dict[ServiceName, GuardNote] = {}
        self.checkers: frozenset[int] = frozenset()
        self.tls_checkers: frozenset[int] = frozenset()
        self.documents = Documents()
        self.gateway = Documents()
        self.places = Places()
        self.strays: dict[bytes, str] = {}

    def take(self, change: Change, gone: Reason | None) -> Delta | None:
        """Takes in one change, and returns what it means for a service's answer."""
        deleted = change.kind == DELETE
        kv = None if deleted else KeyValue.FromString(change.kv)
        return self.put(change.key, kv, change.revision, gone)

    def put(self, key: bytes, kv: Any, revision: int, gone: Reason | None = None) -> Delta | None:
        """Takes in a key as it is now; `kv` is None when it was deleted."""
        if self.strays:
            self.strays.pop(key, None)
        try:
            if key.startswith(names.SERVICES_PREFIX):
                return self._instance(names.split_key(key), kv, revision, gone)
            if key.startswith(names.SETTINGS_PREFIX):
                self._settings(names.service_of_key(key, names.SETTINGS_PREFIX), kv)
            elif key.startswith(names.GUARDS_PREFIX):
                self._guard(names.service_of_key(key, names.GUARDS_PREFIX), kv)
            elif key.startswith(names.NAMESPACES_PREFIX):
                self._namespace(names.namespace_of_key(key), kv)
            elif key.startswith(names.CHECKERS_PREFIX):
                self.checkers = _with(self.checkers, names.checker_of_key(key), kv)
            elif key.startswith(names.TLS_CHECKERS_PREFIX):
                member = names.checker_of_key(key, names.TLS_CHECKERS_PREFIX)
                self.tls_checkers = _with(self.tls_checkers, member, kv)
            elif key.startswith(names.MESH_PREFIX):
                self.documents.put(key, kv, revision)
            elif key.startswith(names.GATEWAY_PREFIX):
                if not key.startswith(names.USAGE_PREFIX):
                    self.gateway.put(key, kv, revision)
            else:
                self.places.put(key, kv)
        except Invalid as error:
            if kv is not None:
                self.strays[key] = str(error)
        return None

    def _instance(
        self, name: InstanceName, kv: Any, revision: int, gone: Reason | None
    ) -> Delta | None:
        of = name.of
        service = self.services.get(of)
        if service is None:
            if kv is None:
                return None
            service = self.services[of] = Service(of, self.floor)
        before = service.entries.get(name.id)
        if kv is None:
            if before is None:
                return None
            del service.entries[name.id]
            self.count -= 1
            after = None
        else:
            value: bytes = kv.value
            if before is not None and (before.value, before.lease) == (value, kv.lease):
                before.revision = revision
                before.encoded = None
                return None
            after = Entry(name, value, revision, kv.lease, kv.create_revision)
            service.entries[name.id] = after
            self.count += before is None
        self._index(before, after)
        service.revision = max(service.revision, revision)
        if not service.entries:
            del self.services[of]
            self.floor = max(self.floor, revision)
        return Delta(revision, before, after, gone if kv is None else None)

    def _index(self, before: Entry | None, after: Entry | None) -> None:
        if before is not None and self.by_lease.get(before.lease) is before:
            del self.by_lease[before.lease]
        if after is not None and after.lease:
            self.by_lease[after.lease] = after

    def _settings(self, service: ServiceName, kv: Any) -> None:
        self.settings.pop(service, None)
        if kv is not None:
            try:
                self.settings[service] = GuardSettings.of_json(json.loads(kv.value))
            except (ValueError, RecursionError) as error:
                raise Invalid(f"the settings of {service} cannot be read: {error}") from error

    def _guard(self, service: ServiceName, kv: Any) -> None:
        if kv is None:
            self.guards.pop(service, None)
            return
        self.guards[service] = GuardNote(kv.mod_revision, json_object(kv.value))

    def _namespace(self, namespace: str, kv: Any) -> None:
        (self.namespaces.discard if kv is None else self.namespaces.add)(namespace)


def _with(members: frozenset[int], member: int, kv: Any) -> frozenset[int]:
    """These members as they are after a change of one member's key."""
    return members - {member} if kv is None else members | {member}


def _read_everything(view: View) -> Job[_Content]:
    """The tables as of a view."""
    content = _Content()
    content.revision = content.floor = view.revision
    start = _ROOT
    while True:
        request = RangeRequest(key=start, range_end=_ROOT_END, limit=REBUILD_SLICE_INSTANCES)
        answer = yield from view.range(request)
        page = RangeResponse.FromString(answer.body)
        for kv in page.kvs:
            content.put(kv.key, kv, kv.mod_revision)
        if not page.more:
            content.documents.revision = view.revision
            return content
        start = page.kvs[-1].key + b"\0"
        if start.startswith(names.USAGE_PREFIX):
            start = _BEHIND_USAGE
        yield


def _why_gone(view: View, change: Change) -> Reason:
    """Why a key was deleted, as the journal has it."""
    record = view.journal_at(change.revision, change.sub)
    return Reason("deregistered") if record is None else reason_of(record)
