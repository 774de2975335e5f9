"""Builds DNS answers from the catalog. Uses no clock or network, and takes randomness as an input.

1. Answers contain only routable instances: healthy (UP, DEGRADED) and not on standby
   (`kvstore.model.routability`).
2. A name without routable instances does not exist (NXDOMAIN). A name that has some, but no record
   of the requested type, gets NOERROR with no data. So does every ancestor of an existing name (RFC
   8020). Both responses carry the zone's SOA.
3. The TTL is the zone's, capped at a third of the shortest TTL among the returned instances. It is
   0 while any instance of the service is draining, or none is healthy.
4. Instances in this member's availability zone come first: by priority in SRV, by order in A and
   AAAA.

An extension can replace the builder with a subclass that overrides its public methods.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

from dns.rcode import Rcode
from dns.rdatatype import RdataType

from kvstore.frontends.dns import records
from kvstore.frontends.dns.dependencies import Dependency
from kvstore.frontends.dns.limits import (
    ANSWER_INSTANCES_MAX,
    NAME_BYTES_MAX,
    NEGATIVE_TTL_S_MAX,
    RANDOM_BITS,
)
from kvstore.frontends.dns.names import (
    NameKind,
    ParsedName,
    Zone,
    address_label,
    address_of_label,
    host_wire,
    instance_label,
    packed_address,
    wire_name,
)
from kvstore.frontends.dns.records import Record
from kvstore.frontends.dns.reverse import ADDRESS, IndexedField, IndexKey
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.model.instances import Instance, Status
from kvstore.model.names import InstanceName, ServiceName
from kvstore.model.routability import routable
from kvstore.registry.catalog import CatalogEntry

NEAR: Final = 1
"""SRV priority of instances in this member's availability zone, or of all if the zone is
unknown."""
FAR: Final = 2
KUBERNETES_DNS_VERSION: Final = "1.1.0"

A, AAAA, CNAME = RdataType.A, RdataType.AAAA, RdataType.CNAME
SRV, TXT, PTR, NS, SOA, ANY = (
    RdataType.SRV,
    RdataType.TXT,
    RdataType.PTR,
    RdataType.NS,
    RdataType.SOA,
    RdataType.ANY,
)


RandomBits = Callable[[int], int]
"""A function such as `random.getrandbits`."""


class Instances(Protocol):
    """The interface of a service that answers are built from."""

    def instances(self) -> Iterator[Instance]: ...


class Services(Protocol):
    """The subset of `kvstore.registry.catalog.Catalog` that answers are built from, possibly
    filtered by permissions. The default methods suit a source that has only services."""

    @property
    def revision(self) -> int: ...
    def service(self, name: ServiceName) -> Instances | None: ...
    def knows_namespace(self, namespace: str) -> bool: ...

    def entry(self, name: InstanceName) -> CatalogEntry | None:
        return None

    def records(self, prefix: bytes) -> Mapping[Any, tuple[bytes, bytes]]:
        return {}

    def may_read_key(self, key: bytes) -> bool:
        return True


@dataclass(slots=True)
class DnsAnswer:
    """The records and response code for one query."""

    rcode: Rcode = Rcode.NOERROR
    groups: list[list[Record]] = field(default_factory=list)
    """The answer section. Each group starts at a random record in each response."""
    authority: list[Record] = field(default_factory=list)
    additional: dict[bytes, list[Record]] = field(default_factory=dict)
    """Additional records, keyed by the name or record that refers to them."""
    alias_addresses: dict[bytes, list[list[Record]]] = field(default_factory=dict)
    """Additional records of the SRV targets that are aliases, in groups like the answer section."""
    random_bits: RandomBits = field(default=lambda _: 0)
    """Selects the first record of each group, and one of several host names."""
    page_seed: int = 0
    pages: int = 1
    """The number of different answers to this query. This is number `page_seed % pages`."""
    basis: Dependency = None
    service: ServiceName | None = None
    """The local service whose instances are in the answer."""
    alias_targets: set[ServiceName] = field(default_factory=set)
    """The local services whose instances were added by following host names."""
    uncacheable: bool = False
    """Whether the answer must not be cached, because the next client should get a different one."""


class InstanceSelection(NamedTuple):
    """The instances selected for a query."""

    instances: Sequence[Instance]
    ttl_s: int
    near: str = ""
    """Node whose instances come first. If empty, this member's availability zone is preferred."""


class AnswerBuilder:
    """Builds answers from the current catalog."""

    indexed_fields: tuple[IndexedField, ...] = (ADDRESS,)
    """The fields by which `candidates` finds instances."""

    def __init__(
        self,
        settings: DnsSettings,
        services: Services,
        find: Callable[[IndexKey], Iterable[InstanceName]],
        random_bits: RandomBits,
    ) -> None:
        self._random_bits = random_bits
        self.settings = settings
        self.services = services
        self._find_at = find
        """Returns candidate instances for a key of the `indexed_fields`, to be verified against
        the catalog."""
        main = settings.main.wire
        self._name_server = b"\x02ns" + main
        self._hostmaster = b"\x0ahostmaster" + main

    def answer(self, parsed: ParsedName, owner: bytes, kind: int, page_seed: int = 0) -> DnsAnswer:
        """Builds the answer to a query for records of type `kind` at `owner`, whose parsed form is
        `parsed`.

        `page_seed` is a random number that selects the page if there are too many instances.
        """
        answer = DnsAnswer(basis=parsed.service, random_bits=self._random_bits, page_seed=page_seed)
        exists = self.fill(answer, parsed, owner, kind)
        if not answer.groups:
            answer.rcode = Rcode.NOERROR if exists else Rcode.NXDOMAIN
            answer.authority = [self._soa(parsed, self._negative_ttl_s(parsed))]
        return answer

    def fill(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        """Adds the matching records. Returns False if the name does not exist."""
        ttl_s = self.settings.ttl_s
        match parsed.target:
            case (
                NameKind.SERVICE
                | NameKind.PORT
                | NameKind.INSTANCE
                | NameKind.PROTOCOL
                | NameKind.QUERY
            ):
                return parsed.service is not None and self._of_service(answer, parsed, owner, kind)
            case NameKind.APEX:
                self._apex(answer, parsed, kind)
            case NameKind.NAME_SERVER:
                own = self.settings.own_addresses
                add_records(answer, kind, [records.address(owner, ttl_s, each) for each in own])
            case NameKind.VERSION:
                add_records(answer, kind, [records.txt(owner, ttl_s, [KUBERNETES_DNS_VERSION])])
            case NameKind.ADDRESS:
                add_records(answer, kind, [records.address(owner, ttl_s, parsed.address)])
            case NameKind.CUSTOM if parsed.fill:
                return parsed.fill(self, answer, parsed, owner, kind)
            case NameKind.REVERSE:
                return self._reverse(answer, parsed, owner, kind)
            case NameKind.NAMESPACE:
                return self.services.knows_namespace(parsed.detail)
            case NameKind.BRANCH:
                pass
            case _:
                return False
        return True

    # ---- zone apex -----------------------------------------------------------------------

    def _apex(self, answer: DnsAnswer, parsed: ParsedName, kind: int) -> None:
        zone, ttl_s = parsed.zone.wire, self.settings.ttl_s
        add_records(answer, kind, [self._soa(parsed, self._negative_ttl_s(parsed))])
        add_records(answer, kind, [Record(zone, NS, ttl_s, self._name_server)])
        if kind in (NS, ANY):
            own = self.settings.own_addresses
            answer.additional[self._name_server] = [
                records.address(self._name_server, ttl_s, each) for each in own
            ]

    def _soa(self, parsed: ParsedName, ttl_s: int) -> Record:
        serial = self.services.revision
        return records.soa(parsed.zone.wire, self._name_server, self._hostmaster, serial, ttl_s)

    def _negative_ttl_s(self, parsed: ParsedName) -> int:
        if parsed.is_awaited:
            return 0
        service = self.services.service(parsed.service) if parsed.service else None
        if service is not None and (
            is_draining(service) or not any(each.routable for each in service.instances())
        ):
            return 0
        return min(self.settings.ttl_s, NEGATIVE_TTL_S_MAX)

    # ---- services --------------------------------------------------------------------------

    def _of_service(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        found = self.page(answer, self.select(parsed), kind)
        if not found.instances:
            return False
        answer.service = parsed.service
        if parsed.target is NameKind.PROTOCOL:
            return True
        if parsed.target is not NameKind.PORT:
            self.add_addresses(answer, found, parsed.zone, owner, kind)
        if kind in (SRV, ANY):
            self.add_srv(answer, found, parsed, owner)
        if kind in (TXT, ANY) and parsed.target is not NameKind.PORT:
            describe = full_txt if parsed.target is NameKind.INSTANCE else summary_txt
            lines = [records.txt(owner, found.ttl_s, describe(each)) for each in found.instances]
            answer.groups.append(_distinct(lines))
        return True

    def select(self, parsed: ParsedName) -> InstanceSelection:
        """Returns the routable instances that a name selects."""
        assert parsed.service is not None
        service = self.services.service(parsed.service)
        if service is None:
            return InstanceSelection((), 0)
        drains = False
        instances: list[Instance] = []
        matches = _predicate(parsed, service)
        for instance in service.instances():
            if not instance.routable:
                drains = drains or instance.status is Status.DRAINING
            elif matches(instance):
                instances.append(instance)
        selected = routable(instances)
        return InstanceSelection(selected, 0 if drains else self.ttl_s(selected))

    def page(self, answer: DnsAnswer, found: InstanceSelection, kind: int) -> InstanceSelection:
        """Returns one of several equal parts of a selection that is too large for an answer.

        Priorities and address families are divided separately, so that every page has some of each.
        Page counts are powers of two, so that the largest one covers every combination.
        """
        if len(found.instances) <= ANSWER_INSTANCES_MAX:
            return found
        classes: defaultdict[tuple[int, int], list[Instance]] = defaultdict(list)
        by_family = kind in (A, AAAA)
        for each in found.instances:
            address = self.own_address(each, kind)
            family = len(packed_address(address) or b"") if by_family else 0
            classes[self.priority(each, found.near), family].append(each)
        page: list[Instance] = []
        share = ANSWER_INSTANCES_MAX // len(classes)
        for instances in classes.values():
            pages = 1 << ((len(instances) - 1) // share).bit_length()
            page += instances[answer.page_seed % pages :: pages]
            answer.pages = max(answer.pages, pages)
        return found._replace(instances=page)

    def ttl_s(self, instances: Iterable[Instance]) -> int:
        """Returns the TTL of an answer with these instances."""
        return min([self.settings.ttl_s, *[each.ttl_s // 3 for each in instances if each.ttl_s]])

    def add_addresses(
        self, answer: DnsAnswer, found: InstanceSelection, zone: Zone, owner: bytes, kind: int
    ) -> None:
        """Adds A and AAAA records, or a CNAME if the instances have only host names."""
        if kind not in (A, AAAA, CNAME, ANY):
            return
        near: list[Record] = []
        far: list[Record] = []
        hosts: dict[int, list[bytes]] = {}
        for instance in found.instances:
            address = self.address(answer, instance, owner, kind)
            packed = packed_address(address)
            if packed is not None:
                group = near if self.priority(instance, found.near) == NEAR else far
                group.append(records.address(owner, found.ttl_s, packed))
            elif (host := host_wire(address)) is not None:
                hosts.setdefault(self.priority(instance, found.near), []).append(host)
        if hosts and kind != ANY and zone.separates_families:
            near, far = ([each for each in group if each.type == kind] for group in (near, far))
        if near or far:
            close = dict.fromkeys(near)
            add_records(answer, kind, close)
            if far:
                add_records(answer, kind, [each for each in _distinct(far) if each not in close])
        elif hosts:
            add_alias(answer, owner, found.ttl_s, hosts[min(hosts)])

    def add_srv(
        self,
        answer: DnsAnswer,
        found: InstanceSelection,
        parsed: ParsedName,
        owner: bytes,
        fixed_port: int = 0,
    ) -> None:
        """Adds SRV records. A nonzero `fixed_port` overrides each instance's port."""
        near: list[Record] = []
        far: list[Record] = []
        ttl_s = found.ttl_s
        is_named = parsed.target is NameKind.PORT
        for instance in found.instances:
            port = fixed_port or (instance.ports[parsed.detail] if is_named else instance.port)
            if not port and not parsed.zone.lists_portless:
                continue
            address = self.address(answer, instance, owner, SRV)
            packed = packed_address(address)
            if packed is None:
                target = host_wire(address)
                if target is None:
                    continue
            else:
                target = self.srv_target(parsed, instance, address, packed)
                if target not in answer.additional:
                    answer.additional[target] = [records.address(target, ttl_s, packed)]
            priority = self.priority(instance, found.near)
            group = near if priority == NEAR else far
            group.append(records.srv(owner, ttl_s, priority, self.weight(instance), port, target))
        answer.groups += [group for group in (_distinct(near), _distinct(far)) if group]

    def own_address(self, instance: Instance, kind: int) -> str:
        """Returns the address that an instance itself specifies for a query type."""
        return instance.address

    def address(self, answer: DnsAnswer, instance: Instance, owner: bytes, kind: int) -> str:
        """Returns the address with which an instance answers a query for `owner`."""
        return instance.address

    def priority(self, instance: Instance, node: str) -> int:
        """Returns NEAR or FAR. `node` is `InstanceSelection.near`."""
        own = self.settings.own_zone
        return NEAR if not own or instance.zone == own else FAR

    def weight(self, instance: Instance) -> int:
        """Returns the weight of an instance's SRV record."""
        return instance.weight

    def srv_target(
        self, parsed: ParsedName, instance: Instance, address: str, packed: bytes
    ) -> bytes:
        """Returns the name that resolves to an instance's IP address."""
        label = parsed.zone.encode_address(packed)
        return bytes((len(label),)) + label + parsed.domain

    # ---- addresses -------------------------------------------------------------------------

    def candidates(self, key: IndexKey) -> Iterator[Instance]:
        """Yields the visible instances that the index lists under a key."""
        for name in sorted(self._find_at(key)):
            entry = self.services.entry(name)
            if entry is not None and entry.instance is not None:
                yield entry.instance

    def at_address(self, packed: bytes) -> tuple[list[bytes], Iterable[Instance]]:
        """Returns an address's own PTR targets, and the instances whose names may follow them."""
        return [], (each for each in self.candidates(packed) if each.routable)

    def _reverse(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        targets, candidates = self.at_address(parsed.address)
        instances = [each for each in candidates if packed_address(each.address) == parsed.address]
        targets += [self.instance_name(each, parsed.address) for each in instances]
        ttl_s = self.ttl_s(instances)
        distinct = dict.fromkeys(targets)
        add_records(answer, kind, [Record(owner, PTR, ttl_s, each) for each in distinct])
        return bool(targets)

    def instance_name(self, instance: Instance, packed: bytes) -> bytes:
        """Returns an instance's DNS name, based on its ID or, if that is not a valid label, its
        address."""
        parent = [instance.service.encode(), instance.namespace.encode(), b"svc"]
        own = instance_label(instance.id).encode()
        for label in (own, address_label(packed)):
            wire = wire_name([label, *parent])[:-1] + self.settings.main.wire
            if label and len(wire) <= NAME_BYTES_MAX:
                break
        return wire


def add_records(answer: DnsAnswer, kind: int, group: Iterable[Record]) -> None:
    """Adds the records in `group` that match the query type."""
    matching = [each for each in group if kind in (each.type, ANY)]
    if matching:
        answer.groups.append(matching)


def add_alias(answer: DnsAnswer, owner: bytes, ttl_s: int, hosts: Iterable[bytes]) -> None:
    """Adds a CNAME to a random one of `hosts`, because a name can have only one."""
    distinct = list(dict.fromkeys(hosts))
    answer.uncacheable = len(distinct) > 1
    host = distinct[answer.random_bits(RANDOM_BITS) % len(distinct) if answer.uncacheable else 0]
    answer.groups.append([Record(owner, CNAME, ttl_s, host)])


def _distinct(group: Iterable[Record]) -> list[Record]:
    return list(dict.fromkeys(group))


def is_draining(service: Instances) -> bool:
    return any(each.status is Status.DRAINING for each in service.instances())


def _predicate(parsed: ParsedName, service: Instances) -> Callable[[Instance], bool]:
    """Returns a predicate for the instances that a name selects."""
    detail = parsed.detail
    match parsed.target:
        case NameKind.PORT:
            return lambda each: each.ports.get(detail, 0) > 0
        case NameKind.SERVICE if detail:
            return lambda each: any(tag.lower() == detail for tag in each.tags)
        case NameKind.INSTANCE:
            packed = address_of_label(detail)
            # An instance's address takes precedence over an ID that looks like an address, because
            # SRV targets use this form and must resolve unambiguously.
            if packed is not None and any(
                packed_address(each.address) == packed for each in service.instances()
            ):
                return lambda each: packed_address(each.address) == packed
            return lambda each: instance_label(each.id) == detail
    return lambda _: True


# ---- txt records --------------------------------------------------------------------------------
# The strings in the TXT records of services and instances.


def summary_txt(instance: Instance) -> list[str]:
    """Returns an instance's attributes for its service's TXT record (RFC 1464)."""
    fields = [f"id={instance.id}", f"address={instance.address}"]
    if instance.port:
        fields.append(f"port={instance.port}")
    fields.append(f"status={instance.status}")
    optional = {"version": instance.version, "zone": instance.zone, "region": instance.region}
    fields += [f"{name}={value}" for name, value in optional.items() if value]
    if instance.stale:
        fields.append("stale=true")
    return fields


def full_txt(instance: Instance) -> list[str]:
    """Returns the attributes for an instance's own TXT record, including tags and metadata."""
    return [
        *summary_txt(instance),
        *(f"port.{name}={port}" for name, port in instance.ports.items()),
        f"weight={instance.weight}",
        *(f"tag={tag}" for tag in instance.tags),
        *(f"meta.{name}={value}" for name, value in instance.metadata.items()),
    ]
