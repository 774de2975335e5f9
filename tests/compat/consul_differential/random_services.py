"""Random registrations and prepared queries, for the workloads that look them up."""

from __future__ import annotations

import random
from typing import Any

from tests.compat.consul_differential.pair import Pair

NODES = {
    "n1": ("10.0.0.1", "10.0.0.11"),
    "n2": ("10.0.0.2",),
    "Rack-3": ("10.0.0.3", "fd00::3"),
    "n4.example": ("10.0.0.4",),
    "aliases": ("web.service.consul", "host.example.org"),
}
SERVICES = {
    "web": ("", "", "10.1.0.1", "10.1.0.2", "10.0.0.2", "fd00:1::1"),
    "db": ("", "10.1.0.3", "10.1.0.4"),
    "mixed": ("", "10.1.0.5", "fd00:1::5", "db.example.org", "db.service.consul"),
    "alias": ("", "v1.db.service.consul", "n1.node.consul", "fixed.query.consul"),
    "chain": ("alias.service.consul",),
    "ping": ("pong.service.consul",),
    "pong": ("ping.service.consul",),
    "self": ("self.service.consul",),
}
"""The possible addresses of each service. The target of an alias has either IP addresses or host
names, because Consul resolves targets with type ANY, whatever the query's type."""
TAGS = ("v1", "V2", "blue", "v1.2")
QUERY_NAMES = ("readers", "Readers", "all", "geo-web", "eu.db")
LOOKUP_NAMES = (
    *QUERY_NAMES,
    "fixed",
    "web",
    "geo-db",
    "geo-",
    "t-v1-web",
    "t--db",
    "t-blue-db",
    "t-x",
)
_TEMPLATES = (
    ("", "", "${name.full}", []),
    ("geo-", "", "${name.suffix}", []),
    ("geo-", "^geo-(.*)$", "${match(1)}", ["${match(2)}"]),
    ("t-", "^t-([^-]*)-(?P<service>.+)$", "${match(2)}", ["${match(1)}"]),
    # Must not match within a deleted query's ID, which is random on each side and may contain -db.
    ("t-", r"(?i)(V1|blue)?-(web|db)\b", "${ match(2) }", ["!${match(1)}", "${agent.segment}"]),
    ("t", "", "web", ["!${name.prefix}"]),
    ("t-", "(", "web", []),
    ("t-", "", "${name.other}", []),
)
_STATUSES = ("passing",) * 4 + ("warning",) * 2 + ("critical",)


def change_catalog(pair: Pair, rng: random.Random) -> str:
    """Registers or deregisters something. Returns the kind of operation."""
    service = rng.choice(("web", "web", "db", "mixed", "alias", *SERVICES))
    node = rng.choice([each for each in NODES if each != "aliases"])
    address = rng.choice(SERVICES[service])
    if service == "alias":
        node = "aliases"
    number = rng.randrange(2)
    service_id = f"{service}-{number}"
    roll = rng.random()
    if roll < 0.3:
        target = rng.choice([{"ServiceID": service_id}] * 8 + [{"CheckID": "disk"}] * 3 + [{}])
        pair.send("PUT", "/v1/catalog/deregister", {"Node": node, **target})
        return "deregister"
    body: dict[str, Any] = {
        "Node": node,
        "Address": rng.choice(NODES[node]),
        "NodeMeta": rng.choice(({}, {"rack": "r1"}, {"rack": "r`2", "rfc1035-note": "plain"})),
    }
    if roll < 0.36:
        body["Check"] = {"CheckID": "disk", "Name": "disk", "Status": rng.choice(_STATUSES)}
    else:
        body["Service"] = {
            "ID": service_id,
            "Service": service,
            "Address": address,
            "Port": rng.choice((0, 8000)) + number,
            "Tags": rng.sample(TAGS, rng.randrange(4)),
            "Meta": rng.choice(({}, {"tier": "gold"})),
            "Weights": {"Passing": rng.randint(1, 9), "Warning": rng.randrange(3)},
        }
        body["Check"] = {
            "CheckID": f"check-{service_id}",
            "Name": "check",
            "ServiceID": service_id,
            "Status": rng.choice(_STATUSES),
        }
    pair.send("PUT", "/v1/catalog/register", body)
    return "register"


def change_dual_stack(pair: Pair, rng: random.Random) -> str:
    """Changes the tagged addresses of the node `dual` or of its service `dual`."""
    tags = rng.sample(("lan_ipv4", "lan_ipv6", "wan"), rng.randrange(3))
    number = rng.randint(2, 9)
    tagged = {tag: f"fd00:2::{number}" if "6" in tag else f"10.2.0.{number}" for tag in tags}
    body: dict[str, Any] = {"Node": "dual", "Address": "10.2.0.1"}
    if rng.random() < 0.5:
        body["TaggedAddresses"] = tagged
    else:
        body["SkipNodeUpdate"] = True
        body["Service"] = {"Service": "dual", "Port": 80}
        if rng.random() < 0.5:
            body["Service"]["Address"] = "10.2.1.1"
            body["Service"]["TaggedAddresses"] = {
                tag: {"Address": address, "Port": 80} for tag, address in tagged.items()
            }
    pair.send("PUT", "/v1/catalog/register", body)
    return "register tagged addresses"


def query_definition(rng: random.Random) -> dict[str, Any]:
    """Returns a prepared query or template, which is sometimes invalid."""
    service: dict[str, Any] = {"Service": rng.choice(("web", "web", "db", "alias", "none"))}
    query = {"Name": rng.choice(QUERY_NAMES), "Service": service}
    options = {
        "OnlyPassing": True,
        "Tags": [
            rng.choice(("", "!")) + tag.swapcase() for tag in rng.sample(TAGS, rng.randint(1, 2))
        ],
        "IgnoreCheckIDs": rng.sample(("disk", "check-web-0", "check-web-1", "check-db-0"), 2),
        "NodeMeta": {"rack": "r1"},
        "ServiceMeta": {"tier": "gold"},
        "Failover": rng.choice(({"NearestN": 2}, {"Datacenters": ["dc9"]}, {"NearestN": -1})),
    }
    service |= {field: value for field, value in options.items() if rng.random() < 0.25}
    if rng.random() < 0.3:
        query["DNS"] = {"TTL": rng.choice(("10s", "1m30s", "0s", "1500ms", "soon", "-1s"))}
    if rng.random() < 0.4:
        query["Name"], regexp, service["Service"], service["Tags"] = rng.choice(_TEMPLATES)
        remove = rng.random() < 0.7
        query["Template"] = {
            "Type": "name_prefix_match",
            "Regexp": regexp,
            "RemoveEmptyTags": remove,
        }
    if rng.random() < 0.03:
        service["Service"] = ""
    return query


class Queries:
    """The prepared queries that were created on both sides, by alias."""

    def __init__(self, pair: Pair, rng: random.Random) -> None:
        self._pair = pair
        self._rng = rng
        self._count = 0
        self._live: list[str] = []
        self._deleted: list[str] = []
        self.create({"Name": "fixed", "Service": {"Service": "web", "OnlyPassing": True}})
        self._live.clear()  # never changed, because aliases point to it
        self.create({"Name": "all", "Service": {"Service": "web"}})

    def pick(self) -> str:
        """Returns the alias of a query, which has sometimes been deleted."""
        rng = self._rng
        use_deleted = not self._live or (self._deleted and rng.random() < 0.1)
        return rng.choice(self._deleted if use_deleted else self._live)

    def create(self, body: Any) -> None:
        responses = self._pair.send("POST", "/v1/query", body, lambda _, response: response.status)
        if responses[0].status == 200:
            self._count += 1
            self._live.append(f"query-{self._count}")
            for side, response in zip(self._pair.sides, responses, strict=True):
                side.name_id(self._live[-1], response.data["ID"])

    def change(self, body: Any) -> str:
        """Creates, updates or deletes a query. Returns the kind of operation."""
        roll = self._rng.random()
        if roll < 0.45 and len(self._live) < 12:
            self.create(body)
            return "query create"
        alias = self.pick()
        if roll < 0.75:
            self._pair.send("PUT", lambda side: f"/v1/query/{side.ids[alias]}", body)
            return "query update"
        self._pair.send("DELETE", lambda side: f"/v1/query/{side.ids[alias]}")
        if alias in self._live:
            self._live.remove(alias)
            self._deleted = [*self._deleted[-3:], alias]
        return "query delete"
