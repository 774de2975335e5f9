"""Zones, answers and name sources, for an extension's `dns_names`."""

from kvstore.frontends.dns import records
from kvstore.frontends.dns.answers import (
    AAAA,
    ANY,
    CNAME,
    FAR,
    NEAR,
    SRV,
    A,
    AnswerBuilder,
    DnsAnswer,
    Instances,
    InstanceSelection,
    Services,
    add_alias,
    add_records,
    is_draining,
)
from kvstore.frontends.dns.authorization import AuthorizedCatalog
from kvstore.frontends.dns.dependencies import CombinedDependency, Dependency
from kvstore.frontends.dns.limits import ANSWER_INSTANCES_MAX, NAME_BYTES_MAX
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.names import (
    NameKind,
    ParsedName,
    Zone,
    address_of_label,
    host_wire,
    packed_address,
    wire_name,
)
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.reverse import IndexedField
from kvstore.frontends.dns.server import DnsServer
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.registry.catalog_indexer import Run

__all__ = (
    "A",
    "AAAA",
    "ANSWER_INSTANCES_MAX",
    "ANY",
    "AnswerBuilder",
    "AuthorizedCatalog",
    "CNAME",
    "CombinedDependency",
    "Deferred",
    "Dependency",
    "DnsAnswer",
    "DnsServer",
    "DnsSettings",
    "FAR",
    "IndexedField",
    "InstanceSelection",
    "Instances",
    "NAME_BYTES_MAX",
    "NEAR",
    "NameKind",
    "ParsedName",
    "Responder",
    "Run",
    "SRV",
    "Services",
    "Zone",
    "add_alias",
    "add_records",
    "address_of_label",
    "host_wire",
    "is_draining",
    "packed_address",
    "records",
    "wire_name",
)
