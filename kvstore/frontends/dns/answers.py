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
5. A Consul prepared query can override the selection, the order and the TTL.
6. An instance without a port has no SRV record, except in the Consul domain, where it has one with
   port 0, as in Consul.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from sys import intern
from typing import Any, Final, NamedTuple, Protocol

from dns.rcode import Rcode
from dns.rdatatype import RdataType

from kvstore.frontends.dns import records
from kvstore.frontends.dns.dependencies import (
    Dependency,
    NamedNodesDependency,
)
from kvstore.frontends.dns.limits import (
    ANSWER_INSTANCES_MAX,
    NAME_BYTES_MAX,
    NEGATIVE_TTL_S_MAX,
    RANDOM_BITS,
)
from kvstore.frontends.dns.names import (
    NameKind,
    ParsedName,
    QuerySelection,
    Zone,
    ZoneKind,
    address_label,
    address_of_label,
    hex_label,
    host_wire,
    instance_label,
    packed_address,
    wire_name,
)
from kvstore.frontends.dns.records import Record
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.model.gateway_hostnames import OPEN_LABEL, TCP_LABEL
from kvstore.model.instances import (
    Instance,
    Status,
    consul_data,
    consul_status,
    node_address_of,
    node_of,
)
from kvstore.model.limits import WEIGHT_MAX
from kvstore.model.names import DEFAULT_NAMESPACE, InstanceName, ServiceName
from kvstore.model.routability import routable
from kvstore.registry.catalog import CatalogEntry

GATEWAY: Final = "gateway"
"""Name of the service under which gateways register."""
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

    def sidecar_address(self, name: ServiceName) -> str:
        return ""

    def is_defined(self, name: ServiceName) -> bool:
        return False

    def fixed_port(self, name: ServiceName) -> int:
        return 0

    def node(self, name: str) -> Mapping[str, Any]:
        return {}

    def nodes_at(self, address: bytes) -> Iterable[str]:
        return ()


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


class _Selection(NamedTuple):
    """The instances selected for a query."""

    instances: Sequence[Instance]
    ttl_s: int
    near: str = ""
    """Node whose instances come first. If empty, this member's availability zone is preferred."""


class AnswerBuilder:
    """Builds answers from the current catalog."""

    def __init__(
        self,
        settings: DnsSettings,
        services: Services,
        find: Callable[[bytes | str], Iterable[InstanceName]],
        random_bits: RandomBits,
    ) -> None:
        self._random_bits = random_bits
        self._settings = settings
        self._services = services
        self._find_at = find
        """Returns candidate instances for an address or node, to be verified against the
        catalog."""
        main = settings.main.wire
        self._name_server = b"\x02ns" + main
        self._hostmaster = b"\x0ahostmaster" + main

    def answer(self, parsed: ParsedName, owner: bytes, kind: int, page_seed: int = 0) -> DnsAnswer:
        """Builds the answer to a query for records of type `kind` at `owner`, whose parsed form is
        `parsed`.

        `page_seed` is a random number that selects the page if there are too many instances.
        """
        answer = DnsAnswer(basis=parsed.service, random_bits=self._random_bits, page_seed=page_seed)
        exists = self._fill(answer, parsed, owner, kind)
        if not answer.groups:
            answer.rcode = Rcode.NOERROR if exists else Rcode.NXDOMAIN
            answer.authority = [self._soa(parsed, self._negative_ttl_s(parsed))]
        return answer

    def _fill(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        """Adds the matching records. Returns False if the name does not exist."""
        ttl_s = self._settings.ttl_s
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
                own = self._settings.own_addresses
                _add(answer, kind, [records.address(owner, ttl_s, each) for each in own])
            case NameKind.VERSION:
                _add(answer, kind, [records.txt(owner, ttl_s, [KUBERNETES_DNS_VERSION])])
            case NameKind.ADDRESS:
                _add(answer, kind, [records.address(owner, ttl_s, parsed.address)])
            case NameKind.SIDECAR:
                namespace, _, service = parsed.detail.partition("/")
                found = self._services.sidecar_address(ServiceName(namespace, service))
                packed = packed_address(found)
                if packed is None:
                    return False
                _add(answer, kind, [records.address(owner, ttl_s, packed)])
            case NameKind.BALANCED:
                return self._balanced(answer, parsed, owner, kind)
            case NameKind.REVERSE:
                return self._reverse(answer, parsed, owner, kind)
            case NameKind.NODE:
                return self._node(answer, parsed, owner, kind)
            case NameKind.NAMESPACE:
                return self._services.knows_namespace(parsed.detail)
            case NameKind.BRANCH:
                pass
            case NameKind.NOTHING:
                return False
        return True

    # ---- zone apex -----------------------------------------------------------------------

    def _apex(self, answer: DnsAnswer, parsed: ParsedName, kind: int) -> None:
        zone, ttl_s = parsed.zone.wire, self._settings.ttl_s
        _add(answer, kind, [self._soa(parsed, self._negative_ttl_s(parsed))])
        _add(answer, kind, [records.name_record(zone, NS, ttl_s, self._name_server)])
        if kind in (NS, ANY):
            own = self._settings.own_addresses
            answer.additional[self._name_server] = [
                records.address(self._name_server, ttl_s, each) for each in own
            ]

    def _soa(self, parsed: ParsedName, ttl_s: int) -> Record:
        serial = self._services.revision
        return records.soa(parsed.zone.wire, self._name_server, self._hostmaster, serial, ttl_s)

    def _negative_ttl_s(self, parsed: ParsedName) -> int:
        if parsed.target is NameKind.BALANCED:
            # some applications know only this name and are waiting for a service to restart
            return 0
        service = self._services.service(parsed.service) if parsed.service else None
        if service is not None and (_is_draining(service) or not _has_routable(service)):
            return 0
        return min(self._settings.ttl_s, NEGATIVE_TTL_S_MAX)

    # ---- services --------------------------------------------------------------------------

    def _of_service(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        found = self._page(answer, self._find(parsed), kind)
        if not found.instances:
            return self._is_tag_suffix(parsed)
        answer.service = parsed.service
        if parsed.target is NameKind.PROTOCOL:
            return True
        if parsed.target is not NameKind.PORT:
            self._addresses(answer, found, parsed.zone, owner, kind)
        if kind in (SRV, ANY):
            self._srv(answer, found, parsed, owner)
        if kind in (TXT, ANY) and parsed.target is not NameKind.PORT:
            describe = full_txt if parsed.target is NameKind.INSTANCE else summary_txt
            lines = [records.txt(owner, found.ttl_s, describe(each)) for each in found.instances]
            answer.groups.append(_distinct(lines))
        return True

    def _balanced(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        """Adds the gateways, which accept requests even for a service without healthy instances.
        Gateways in the service's namespace take precedence over those in the default namespace."""
        namespace, _, name = parsed.detail.partition("/")
        service = ServiceName(namespace, name)
        if not self._services.is_defined(service):
            return False
        port = self._services.fixed_port(service)
        for gateway_namespace in dict.fromkeys((namespace, DEFAULT_NAMESPACE)):
            labels = (GATEWAY.encode(), gateway_namespace.encode(), b"svc")
            domain = wire_name(labels)[:-1] + parsed.zone.wire
            gateways = parsed._replace(
                service=ServiceName(gateway_namespace, GATEWAY), domain=domain
            )
            found = self._find(gateways)
            # Clients that resolve a gateway through this zone are internal and have no API key.
            instances = [each for each in found.instances if OPEN_LABEL in each.metadata.items()]
            if port:
                instances = [each for each in found.instances if TCP_LABEL in each.metadata.items()]
            if instances or port:
                found = _Selection(instances, found.ttl_s)
            if found.instances:
                found = self._page(answer, found, kind)
                answer.service = gateways.service
                if kind in (SRV, ANY):
                    self._srv(answer, found, gateways, owner, port)
                self._addresses(answer, found, parsed.zone, owner, kind)
                return True
        return False

    def _is_tag_suffix(self, parsed: ParsedName) -> bool:
        """Returns whether this name is an empty non-terminal. For example, `2.web` exists if `v1.2`
        is a tag."""
        if parsed.target is not NameKind.SERVICE or not parsed.detail or parsed.service is None:
            return False
        service = self._services.service(parsed.service)
        end = f".{parsed.detail}"
        return service is not None and any(
            tag.lower().endswith(end)
            for instance in service.instances()
            if instance.routable
            for tag in instance.tags
        )

    def _find(self, parsed: ParsedName) -> _Selection:
        assert parsed.service is not None
        service = self._services.service(parsed.service)
        if service is None:
            return _Selection((), 0)
        if parsed.query is not None:
            return self._by_query(parsed.query, service)
        drains = False
        instances: list[Instance] = []
        matches = _predicate(parsed, service)
        for instance in service.instances():
            if not instance.routable:
                drains = drains or instance.status is Status.DRAINING
            elif matches(instance):
                instances.append(instance)
        selected = routable(instances)
        return _Selection(selected, 0 if drains else self._ttl_s(selected))

    def _by_query(self, query: QuerySelection, service: Instances) -> _Selection:
        """Returns the instances that a prepared query selects, using the query's own health
        criteria."""
        found = routable([each for each in service.instances() if query.matches(each)])
        near = next(filter(query.is_near, found), None) if query.near else None
        ttl_s = query.ttl_s
        if ttl_s is None:
            ttl_s = 0 if _is_draining(service) else self._ttl_s(found)
        return _Selection(found, ttl_s, node_of(near) if near else "")

    def _page(self, answer: DnsAnswer, found: _Selection, kind: int) -> _Selection:
        """Returns one of several equal parts of a selection that is too large for an answer.

        Priorities and address families are divided separately, so that every page has some of each.
        Page counts are powers of two, so that the largest one covers every combination.
        """
        if len(found.instances) <= ANSWER_INSTANCES_MAX:
            return found
        classes: defaultdict[tuple[int, int], list[Instance]] = defaultdict(list)
        by_family = kind in (A, AAAA)
        for each in found.instances:
            address = instance_address(each, kind) if each.extra else each.address
            family = len(packed_address(address) or b"") if by_family else 0
            classes[self._priority(each, found.near), family].append(each)
        page: list[Instance] = []
        share = ANSWER_INSTANCES_MAX // len(classes)
        for instances in classes.values():
            pages = 1 << ((len(instances) - 1) // share).bit_length()
            page += instances[answer.page_seed % pages :: pages]
            answer.pages = max(answer.pages, pages)
        return found._replace(instances=page)

    def _ttl_s(self, instances: Iterable[Instance]) -> int:
        ttl_s = self._settings.ttl_s
        for instance in instances:
            if instance.ttl_s and instance.ttl_s // 3 < ttl_s:
                ttl_s = instance.ttl_s // 3
        return ttl_s

    def _addresses(
        self, answer: DnsAnswer, found: _Selection, zone: Zone, owner: bytes, kind: int
    ) -> None:
        """Adds A and AAAA records, or a CNAME if the instances have only host names."""
        if kind not in (A, AAAA, CNAME, ANY):
            return
        near: list[Record] = []
        far: list[Record] = []
        hosts: dict[int, list[bytes]] = {}
        for instance in found.instances:
            address = self._address(answer, instance, owner, kind)
            packed = packed_address(address)
            if packed is not None:
                group = near if self._priority(instance, found.near) == NEAR else far
                group.append(records.address(owner, found.ttl_s, packed))
            elif (host := host_wire(address)) is not None:
                hosts.setdefault(self._priority(instance, found.near), []).append(host)
        if hosts and kind != ANY and zone.kind is ZoneKind.CONSUL:
            # As in Consul, addresses of the other family do not hide a host name.
            near, far = ([each for each in group if each.type == kind] for group in (near, far))
        if near or far:
            close = dict.fromkeys(near)
            _add(answer, kind, close)
            if far:
                _add(answer, kind, [each for each in _distinct(far) if each not in close])
        elif hosts:
            _add_alias(answer, owner, found.ttl_s, hosts[min(hosts)])

    def _srv(
        self,
        answer: DnsAnswer,
        found: _Selection,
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
            if not port and parsed.zone.kind is not ZoneKind.CONSUL:
                continue
            address = self._address(answer, instance, owner, SRV)
            packed = packed_address(address)
            if packed is None:
                target = host_wire(address)
                if target is None:
                    continue
            else:
                node = node_target(parsed.zone, instance, address) if instance.extra else None
                target = node or _address_name(parsed, packed)
                if target not in answer.additional:
                    answer.additional[target] = [records.address(target, ttl_s, packed)]
            priority = self._priority(instance, found.near)
            group = near if priority == NEAR else far
            weight = srv_weight(instance) if instance.extra else instance.weight
            group.append(records.srv(owner, ttl_s, priority, weight, port, target))
        answer.groups += [group for group in (_distinct(near), _distinct(far)) if group]

    def _address(self, answer: DnsAnswer, instance: Instance, owner: bytes, kind: int) -> str:
        """Returns the address with which an instance answers a query for `owner`."""
        if not instance.extra:
            return instance.address
        address = instance_address(instance, kind)
        # A Consul service may advertise its own DNS name, which then resolves to its node.
        is_owner = packed_address(address) is None and host_wire(address.lower()) == owner
        if not is_owner and not inherits_address(instance, address, kind):
            return address
        if not isinstance(answer.basis, NamedNodesDependency):
            answer.basis = NamedNodesDependency(answer.basis)
        node = intern(node_of(instance).lower())  # many cached answers name the same node
        answer.basis.names.append(node)
        return node_address(self._services.node(node), kind) or node_address_of(instance)

    def _priority(self, instance: Instance, node: str) -> int:
        if node:
            return NEAR if node_of(instance) == node else FAR
        own = self._settings.own_zone
        return NEAR if not own or instance.zone == own else FAR

    # ---- addresses -------------------------------------------------------------------------

    def _candidates(self, key: bytes | str) -> Iterator[Instance]:
        """Yields the visible instances that the index lists under an address or node."""
        for name in sorted(self._find_at(key)):
            entry = self._services.entry(name)
            if entry is not None and entry.instance is not None:
                yield entry.instance

    def _reverse(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        ttl_s = self._settings.ttl_s
        consul = self._settings.consul
        nodes = self._services.nodes_at(parsed.address)
        targets = [wire for each in nodes if consul and (wire := node_name(consul, each))]
        is_node = bool(targets)
        for instance in self._candidates(parsed.address):
            # As in Consul, a node hides the services at its address, and health does not matter.
            if is_node if consul_data(instance) else not instance.routable:
                continue
            if packed_address(instance.address) == parsed.address:
                targets.append(self._instance_name(instance, parsed.address))
                if instance.ttl_s:
                    ttl_s = min(ttl_s, instance.ttl_s // 3)
        distinct = dict.fromkeys(targets)
        _add(answer, kind, [records.name_record(owner, PTR, ttl_s, each) for each in distinct])
        return bool(targets)

    def _node(self, answer: DnsAnswer, parsed: ParsedName, owner: bytes, kind: int) -> bool:
        """Adds the addresses of a node, identified by its name or by the address of its
        instances."""
        packed = packed_address(parsed.detail)
        addresses: dict[str, None] = {}
        for instance in self._candidates(packed or parsed.detail):
            if node_of(instance).lower() == parsed.detail:
                addresses[node_address_of(instance)] = None
        fields = self._services.node(parsed.detail)
        if stored := node_address(fields, kind):
            addresses = {stored: None}
        ttl_s = self._settings.ttl_s
        found = [each for text in addresses if (each := packed_address(text)) is not None]
        _add(answer, kind, [records.address(owner, ttl_s, each) for each in found])
        hosts = [] if found else [each for text in addresses if (each := host_wire(text))]
        if hosts and kind in (A, AAAA, CNAME, ANY):
            _add_alias(answer, owner, ttl_s, hosts)
        about = [records.txt(owner, ttl_s, [text]) for text in node_txt(fields)]
        _add(answer, kind, about)
        if about and kind != ANY:
            answer.additional.update(dict.fromkeys(found, about))
        return bool(addresses)

    def _instance_name(self, instance: Instance, packed: bytes) -> bytes:
        """Returns an instance's DNS name, based on its ID or, if that is not a valid label, its
        address.

        A service registered through the Consul API gets a name in the Consul domain.
        """
        consul = self._settings.consul
        if consul is not None and consul_data(instance):
            labels = (instance.service, "service", consul.datacenter)
            return wire_name([label.encode() for label in labels])[:-1] + consul.wire
        parent = [instance.service.encode(), instance.namespace.encode(), b"svc"]
        own = instance_label(instance.id).encode()
        for label in (own, address_label(packed)):
            wire = wire_name([label, *parent])[:-1] + self._settings.main.wire
            if label and len(wire) <= NAME_BYTES_MAX:
                break
        return wire


def _add(answer: DnsAnswer, kind: int, group: Iterable[Record]) -> None:
    """Adds the records in `group` that match the query type."""
    matching = [each for each in group if kind in (each.type, ANY)]
    if matching:
        answer.groups.append(matching)


def _add_alias(answer: DnsAnswer, owner: bytes, ttl_s: int, hosts: Iterable[bytes]) -> None:
    """Adds a CNAME to a random one of `hosts`, because a name can have only one."""
    distinct = list(dict.fromkeys(hosts))
    answer.uncacheable = len(distinct) > 1
    host = distinct[answer.random_bits(RANDOM_BITS) % len(distinct) if answer.uncacheable else 0]
    answer.groups.append([records.name_record(owner, CNAME, ttl_s, host)])


def _distinct(group: Iterable[Record]) -> list[Record]:
    return list(dict.fromkeys(group))


def _is_draining(service: Instances) -> bool:
    return any(each.status is Status.DRAINING for each in service.instances())


def _has_routable(service: Instances) -> bool:
    return any(each.routable for each in service.instances())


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


def _address_name(parsed: ParsedName, packed: bytes) -> bytes:
    """Returns the name that encodes an address, for use as an SRV target."""
    consul = parsed.zone.kind is ZoneKind.CONSUL
    label = hex_label(packed) if consul else address_label(packed)
    return bytes((len(label),)) + label + parsed.domain


# ---- txt records --------------------------------------------------------------------------------
# The strings in the TXT records of nodes, services and instances.


def node_txt(fields: Mapping[str, Any]) -> list[str]:
    """Formats node metadata as TXT strings. As in Consul, keys starting with `rfc1035-` yield only
    the value, and backquotes are otherwise doubled (RFC 1464)."""
    meta = fields.get("meta")
    return [
        str(text) if name.lower().startswith("rfc1035-") else f"{name}={text}".replace("`", "``")
        for name, text in (meta.items() if isinstance(meta, dict) else ())
    ]


def summary_txt(instance: Instance) -> list[str]:
    """Returns an instance's attributes for its service's TXT record (RFC 1464)."""
    fields = [f"id={instance.id}", f"address={instance.address}"]
    if instance.port:
        fields.append(f"port={instance.port}")
    fields.append(f"status={instance.status}")
    for name in ("version", "zone", "region"):
        value = getattr(instance, name)
        if value:
            fields.append(f"{name}={value}")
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


# ---- consul fields ------------------------------------------------------------------------------
# Derives addresses, names and weights from the fields that only Consul registrations have.


_ADDRESS_TAGS: Final[Mapping[int, str]] = {RdataType.A: "lan_ipv4", RdataType.AAAA: "lan_ipv6"}


def _tagged_address(tagged: Any, kind: int) -> str:
    """Returns the address for A or AAAA queries in a node's or service's `TaggedAddresses`, or
    ""."""
    found = tagged.get(_ADDRESS_TAGS.get(kind)) if isinstance(tagged, dict) else None
    address = found.get("Address") if isinstance(found, dict) else found
    return address if isinstance(address, str) else ""


def instance_address(instance: Instance, kind: int) -> str:
    """Returns an instance's address for a query type, preferring a tagged address."""
    more = consul_data(instance).get("more")
    tagged = more.get("TaggedAddresses") if isinstance(more, dict) else None
    return (tagged and _tagged_address(tagged, kind)) or instance.address


def inherits_address(instance: Instance, address: str, kind: int) -> bool:
    """Returns whether the node's tagged addresses take precedence over `address`."""
    has_none = consul_data(instance).get("own") is False and address == instance.address
    return has_none and kind in _ADDRESS_TAGS


def node_address(node: Mapping[str, Any], kind: int) -> str:
    """Returns the address in a stored node for a query type, preferring a tagged address."""
    address = _tagged_address(node.get("tagged"), kind) or node.get("address")
    return address if isinstance(address, str) else ""


def node_name(zone: Zone, node: str) -> bytes | None:
    """Returns a node's DNS name, or None if it has none or is named after its address."""
    name = host_wire(f"{node}.node.{zone.datacenter}")
    if zone.kind is not ZoneKind.CONSUL or name is None or packed_address(node) is not None:
        return None
    full_name = name[:-1] + zone.wire
    return full_name.lower() if len(full_name) <= NAME_BYTES_MAX else None


def node_target(zone: Zone, instance: Instance, address: str) -> bytes | None:
    """Returns the node's DNS name as the SRV target, if `address` is taken from the node."""
    if consul_data(instance).get("own") is False or address != instance.address:
        return node_name(zone, node_of(instance))
    return None


def srv_weight(instance: Instance) -> int:
    """Returns an instance's weight. Consul services have a separate weight in the warning state."""
    status = instance.status
    if consul_status(status) == "critical":  # a prepared query ignores the failing check
        return 0
    if status is Status.DEGRADED and (fields := consul_data(instance)):
        warning = fields.get("warning", 1)
        if type(warning) is int:
            return min(max(warning, 0), WEIGHT_MAX)
    return instance.weight
