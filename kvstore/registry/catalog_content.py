"""The tables of the catalog, and how a change of a key updates them."""

from __future__ import annotations

import json
from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import Any, cast

from kvstore.base.parsing.go_values import json_object
from kvstore.model import names
from kvstore.model.fields import service_name
from kvstore.model.instances import Reason, ValidationError
from kvstore.model.names import InstanceName, ServiceName
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.registry.catalog_entries import (
    CatalogEntry,
    Delta,
    SelfPreservationRecord,
    Service,
)
from kvstore.registry.catalog_tables import KeyTable, TableSpec
from kvstore.registry.health.self_preservation import SelfPreservationSettings
from kvstore.store.statemachine import DELETE, Change


class CatalogContent:
    """The catalog's tables."""

    def __init__(self, specs: list[TableSpec]) -> None:
        self.floor = 0
        """No service without instances has changed after this revision."""
        self.services: dict[ServiceName, Service] = {}
        self.size_bytes = 0
        """The total size of the instances' values."""
        self.by_namespace: dict[str, list[ServiceName]] = {}
        self.count = 0
        self.by_lease: dict[int, CatalogEntry] = {}
        """Entries by lease. If several keys share a lease, the most recently written one."""
        self.namespaces: set[str] = set()
        self.settings: dict[ServiceName, SelfPreservationSettings] = {}
        self.self_preservation: dict[ServiceName, SelfPreservationRecord] = {}
        self.checkers: frozenset[int] = frozenset()
        self.tables: dict[bytes, KeyTable] = {spec.prefix: KeyTable(spec) for spec in specs}
        self.invalid_keys: dict[bytes, str] = {}
        self._other_keys: set[bytes] = set()
        """The keys outside the prefix of instances."""
        self._shared: dict[ServiceName, Service] = {}
        """The services of the content that this is a copy of. They are copied before a change."""

    def service_of(self, name: InstanceName) -> Service | None:
        """Returns the service of an instance, or None if it has no instances."""
        # A plain tuple is an equal key, and is much cheaper to create.
        return self.services.get(cast("ServiceName", (name.namespace, name.service)))

    def keys(self) -> Iterator[bytes]:
        """Yields all keys. The caller may delete those that it has received."""
        yield from sorted(self._other_keys.union(self.invalid_keys))
        for service in list(self.services.values()):
            for entry in list(service.entries.values()):
                yield names.instance_key(entry.name)

    def copy(self) -> CatalogContent:
        """Returns a copy whose changes do not affect this content, which must not change
        meanwhile."""
        copy = CatalogContent([])
        copy.floor, copy.size_bytes, copy.count = self.floor, self.size_bytes, self.count
        copy.services, copy._shared = dict(self.services), self.services
        copy.by_namespace = {name: list(listed) for name, listed in self.by_namespace.items()}
        copy.by_lease = dict(self.by_lease)
        copy.namespaces = set(self.namespaces)
        copy.settings = dict(self.settings)
        copy.self_preservation = dict(self.self_preservation)
        copy.checkers = self.checkers
        copy.tables = {prefix: table.copy() for prefix, table in self.tables.items()}
        copy.invalid_keys = dict(self.invalid_keys)
        copy._other_keys = set(self._other_keys)
        return copy

    def succeed(self, served: CatalogContent, revision: int) -> None:
        """Prepares to be served instead of `served`, after a gap that ends at `revision`."""
        if served is not self:
            # Readers keep this mapping as a live view.
            served.services.clear()
            served.services.update(self.services)
            self.services, self._shared = served.services, {}
        # A key may have come and gone in the gap, and clients may have seen it on another member.
        self.floor = revision
        for service in self.services.values():
            service.revision = revision
        for table in self.tables.values():
            table.revision = revision

    def take(self, change: Change, recorded: Reason | None) -> Delta | None:
        """Applies a change and returns the resulting instance delta, if any."""
        key, revision = change.key, change.revision
        kv: Any = None if change.kind == DELETE else KeyValue.FromString(change.kv)
        if self.invalid_keys:
            self.invalid_keys.pop(key, None)
        try:
            if key.startswith(names.SERVICES_PREFIX):
                return self._instance(names.split_key(key), kv, revision, recorded)
            if kv is None:
                self._other_keys.discard(key)
            else:
                self._other_keys.add(key)
            if key.startswith(names.SETTINGS_PREFIX):
                self._settings(names.service_of_key(key, names.SETTINGS_PREFIX), kv)
            elif key.startswith(names.SELF_PRESERVATION_PREFIX):
                self._put_self_preservation(
                    names.service_of_key(key, names.SELF_PRESERVATION_PREFIX), kv
                )
            elif key.startswith(names.NAMESPACES_PREFIX):
                self._namespace(names.namespace_of_key(key), kv)
            elif key.startswith(names.CHECKERS_PREFIX):
                self._checker(key, kv)
            else:
                for table in self.tables.values():
                    if table.spec.holds(key):
                        table.put(key, kv, revision)
        except ValidationError as error:
            if kv is not None:
                self.invalid_keys[key] = str(error)
        return None

    def _instance(
        self, name: InstanceName, kv: Any, revision: int, recorded: Reason | None
    ) -> Delta | None:
        service = self.service_of(name)
        of = service.name if service is not None else service_name(name.namespace, name.service)
        if service is None:
            if kv is None:
                return None
            service = self.services[of] = Service(of, self.floor)
            insort(self.by_namespace.setdefault(of.namespace, []), of)
        elif self._shared and service is self._shared.get(of):
            service = self.services[of] = service.copy()
        service.summary = None
        before = service.entries.get(name.id)
        if kv is None:
            if before is None:
                return None
            del service.entries[name.id]
            self.count -= 1
            after = None
        else:
            after = CatalogEntry(name, kv.value, revision, kv.lease, kv.create_revision)
            if before is not None and _is_rewrite(before, after):
                before.revision = revision
                before.encoded = None
                return None
            service.entries[name.id] = after
            self.count += before is None
        growth = (len(after.value) if after else 0) - (len(before.value) if before else 0)
        service.size_bytes += growth
        self.size_bytes += growth
        if before is not None and self.by_lease.get(before.lease) is before:
            del self.by_lease[before.lease]
        if after is not None and after.lease:
            self.by_lease[after.lease] = after
        if revision > service.revision:
            service.revision = revision
        if not service.entries:
            listed = self.by_namespace[of.namespace]
            del self.services[of], listed[bisect_left(listed, of)]
            if not listed:
                del self.by_namespace[of.namespace]
            self.floor = max(self.floor, revision)
        return Delta(revision, before, after, recorded)

    def _settings(self, service: ServiceName, kv: Any) -> None:
        self.settings.pop(service, None)
        if kv is not None:
            try:
                self.settings[service] = SelfPreservationSettings.of_json(json.loads(kv.value))
            except (ValueError, RecursionError) as error:
                raise ValidationError(f"invalid settings for {service}: {error}") from error

    def _put_self_preservation(self, service: ServiceName, kv: Any) -> None:
        if kv is None:
            self.self_preservation.pop(service, None)
            return
        self.self_preservation[service] = SelfPreservationRecord(
            kv.mod_revision, json_object(kv.value)
        )

    def _checker(self, key: bytes, kv: Any) -> None:
        member = names.checker_of_key(key)
        self.checkers = self.checkers - {member} if kv is None else self.checkers | {member}

    def _namespace(self, namespace: str, kv: Any) -> None:
        (self.namespaces.discard if kv is None else self.namespaces.add)(namespace)


def _is_rewrite(before: CatalogEntry, after: CatalogEntry) -> bool:
    """Returns whether only the revision differs. In a gap, a key can also be created again."""
    return (
        before.value == after.value
        and before.lease == after.lease
        and before.created == after.created
    )
