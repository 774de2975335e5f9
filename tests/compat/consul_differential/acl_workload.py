"""Requests to every endpoint with random tokens, while policies, roles and tokens change.

Only authorization is compared: whether a request is allowed, and which rows it returns. The other
workloads compare the contents.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from urllib.parse import quote

from kvstore.extensions.consul.catalog.nodes import node_id
from kvstore.model.foreign_names import label_of
from tests.compat.consul_differential.acl_policies import (
    EVENTS,
    EXTERNAL_NODES,
    KEYS,
    NODES,
    QUERIES,
    SERVICES,
    Acls,
    random_uuid,
)
from tests.compat.consul_differential.pair import DifferenceError, Pair, Response, Side
from tests.support.consul.real import NODE, with_acls
from tests.support.time_limits import until

CONSUL_CONFIG = {"node_id": node_id(NODE), **with_acls()}

ALLOWED, DENIED, FAILED = "allowed", "denied", "failed"
STRICTER = "denied only here"
_REQUESTS_PER_TOKEN = 15
_IDS = ("s1", "s2", "web", "db")
"""Service IDs. Some are the names of other services, and must not select their rules."""
_CHECKS = ("c1", "c2", "c3")
_IDENTIFYING = ("Key", "Session", "Node", "Service", "ServiceName", "ServiceID", "CheckID")

Need = tuple[str, str, str]
"""A resource type, a name and an access level."""
Rows = Callable[[Any], Any]


def operations(pair: Pair, rng: random.Random) -> Iterator[str]:
    acls = Acls(pair, rng)
    client = _Client(pair, rng, acls)
    weights = {
        client.kv_read: 10,
        client.kv_write: 10,
        client.txn: 10,
        client.catalog_register: 10,
        client.catalog_deregister: 4,
        client.catalog_read: 12,
        client.service_read: 8,
        client.agent_register: 6,
        client.agent_write: 8,
        client.agent_read: 8,
        client.session: 8,
        client.query: 10,
        client.event: 3,
        client.cluster: 3,
        client.acl: 5,
    }
    registering = client.txn, client.catalog_register, client.agent_register
    while True:
        yield acls.change()
        client.token, permissions = acls.choose_token()
        for request in rng.choices(list(weights), list(weights.values()), k=_REQUESTS_PER_TOKEN):
            try:
                outcome = request()
                yield f"{request.__name__.replace('_', ' ')}, {outcome}"
                if outcome in (ALLOWED, STRICTER) and request in registering:
                    client.remove_renamed()
            except DifferenceError as error:
                error.add_note(permissions)
                raise
        client.compare_state()


def _outcome(response: Response) -> str:
    # `agent/health/` reports the health as the status.
    if response.status in (200, 429, 503):
        return ALLOWED
    is_denied = response.status == 403 or re.search(
        b"Permission denied|ACL not found", response.body
    )
    return DENIED if is_denied else FAILED


def _rows(data: Any) -> Any:
    """Reduces a response to the names of the keys, nodes, services and checks in it."""
    if isinstance(data, list):
        return sorted(filter(None, map(_rows, data)), key=repr)
    if not isinstance(data, dict):
        return data or []
    fields = {
        name: _rows(value)
        for name, value in sorted(data.items())
        if name in _IDENTIFYING
        or isinstance(value, (dict, list))
        or (name == "ID" and "Port" in data)
    }
    return {name: value for name, value in fields.items() if value} or []


def _field(name: str) -> Rows:
    return lambda rows: sorted(row[name] for row in rows or ())


def _nothing(_data: Any) -> None:
    return None


def _spellings(service: str) -> set[str]:
    return {service.replace("-", "_"), service.replace("_", "-")}


class _Client:
    """Each public method sends a random request with the current token, and returns its outcome."""

    def __init__(self, pair: Pair, rng: random.Random, acls: Acls) -> None:
        self._pair = pair
        self._rng = rng
        self._acls = acls
        self.token = ""
        self._responses: list[Response] = []
        # A Consul server registers itself.
        pair.kvstore.request("PUT", "/v1/agent/service/register", {"Name": "consul"})

    def _send(
        self,
        method: str,
        path: str,
        body: Any = None,
        rows: Rows = _rows,
        *,
        manage: bool = False,
        also_needs: Sequence[Need] = (),
    ) -> str:
        """Compares a request's outcome and rows. `<ALIAS>` stands for each side's ID.

        `also_needs` are the documented permissions that kvstore may require and Consul does not.
        """
        pair = self._pair

        def send(side: Side, token: str | None) -> Response:
            data = None if body is None else _with_ids(side, json.dumps(body)).encode()
            target = "/v1/" + quote(_with_ids(side, path), safe="/?&=:")
            return side.request(method, target, data, token)

        def view(side: Side, response: Response) -> Any:
            outcome = _outcome(response)
            return outcome, rows(side.normalize(response.data)) if outcome == ALLOWED else None

        self._responses = [send(side, None if manage else self.token) for side in pair.sides]
        expected, actual = map(_outcome, self._responses)
        pair.history.append(f"{'(management) ' * manage}{method} {path} {body or ''} -> {actual}")
        # kvstore rejects a deleted token even if the request needs no permission.
        is_revoked = self.token == self._acls.deleted_secret
        if (expected, actual) == (ALLOWED, DENIED) and (
            is_revoked or not self._consul_allows(also_needs)
        ):
            self._responses[1] = send(pair.kvstore, None)
            pair.compare(ALLOWED, _outcome(self._responses[1]))
            return STRICTER
        # A request that is both unauthorized and invalid may report either error.
        if {expected, actual} == {DENIED, FAILED} and (method != "GET" or is_revoked):
            denying = pair.consul if expected == DENIED else pair.kvstore
            if _outcome(send(denying, None)) == FAILED:
                return FAILED
        try:
            pair.compare(*map(view, pair.sides, self._responses, strict=False))
        except DifferenceError as error:
            for side, response in zip(pair.sides, self._responses, strict=True):
                error.add_note(f"{side.name}: {response.status} {response.body!r:.700}")
            raise
        return actual

    def _consul_allows(self, needs: Sequence[Need]) -> bool:
        body = [dict(zip(("Resource", "Segment", "Access"), each, strict=True)) for each in needs]
        response = self._pair.consul.request("POST", "/v1/internal/acl/authorize", body, self.token)
        return response.status == 200 and all(each["Allow"] for each in response.data)

    def _to_register(self, name: str) -> list[Need]:
        """Names that differ in `_` and `-` are one service here."""
        return [("service", each, "write") for each in _spellings(name)]

    def _to_change(self, node: str, service_id: str = "", check_id: str = "") -> list[Need]:
        """kvstore checks the actual owners of IDs, where Consul trusts the request."""
        services = self._services_on(node)
        checks = self._stored(f"health/node/{node}")
        ids = [each["ServiceID"] for each in checks if each["CheckID"] == check_id]
        ids += {service_id} & services.keys()
        return [
            ("service", services[x]["Service"], "write") if x else ("node", node, "write")
            for x in ids
        ]

    def _stored(self, path: str) -> Any:
        """Returns what Consul has at a path, regardless of the current token."""
        consul = self._pair.consul
        return consul.normalize(consul.request("GET", f"/v1/{path}").data)

    def _name_created(self, field: str = "ID") -> str:
        alias = random_uuid(self._rng)
        for side, response in zip(self._pair.sides, self._responses, strict=True):
            side.name_id(alias, response.data[field])
        return alias

    def _choose_id(self, path: str) -> tuple[str, int]:
        """Returns the alias of a listed or missing record, and the length of the list."""
        ids = _field("ID")(self._stored(path))
        return f"<{self._rng.choice([*ids, *ids, random_uuid(self._rng)])}>", len(ids)

    def remove_renamed(self) -> None:
        """Removes services whose checks have a former name, by which Consul would authorize."""
        checks = [*self._stored("health/state/any"), *self._stored("agent/checks").values()]
        for node in NODES:
            for id_, service in self._services_on(node).items():
                names = {
                    x["ServiceName"] for x in checks if (x["Node"], x["ServiceID"]) == (node, id_)
                }
                if names - {service["Service"]}:
                    path = (
                        f"agent/service/deregister/{id_}" if node == NODE else "catalog/deregister"
                    )
                    self._send("PUT", path, {"Node": node, "ServiceID": id_}, manage=True)

    def _services_on(self, node: str) -> dict[str, Any]:
        return (self._stored(f"catalog/node/{node}") or {}).get("Services", {})

    def compare_state(self) -> None:
        """Detects a denied write that had an effect."""
        for path in ("kv/?recurse", "health/state/any", *(f"catalog/node/{x}" for x in NODES)):
            self._send("GET", path, manage=True)
            self._pair.history.pop()

    # ---- keys and transactions ------------------------------------------------------------------

    def _prefix(self) -> str:
        return self._rng.choice(KEYS)[: self._rng.randrange(5)]

    def kv_read(self) -> str:
        rng = self._rng
        if rng.random() < 0.4:
            return self._send("GET", f"kv/{rng.choice(KEYS)}{rng.choice(('', '?raw', '?stale'))}")
        query = rng.choice(("recurse", "keys", "keys&separator=/", "recurse&index=1&wait=1ms"))
        return self._send("GET", f"kv/{self._prefix()}?{query}")

    def kv_write(self) -> str:
        rng, key = self._rng, self._rng.choice(KEYS)
        if rng.random() < 0.25:
            return self._send("DELETE", f"kv/{rng.choice((key, self._prefix() + '?recurse'))}")
        session, _ = self._choose_id("session/list")
        query = rng.choice(("", "", "flags=3", "cas=0", f"acquire={session}", f"release={session}"))
        return self._send("PUT", f"kv/{key}?{query}", 1)

    def txn(self) -> str:
        rng = self._rng
        if rng.random() < 0.5:
            first, *more = (self._kv_operation() for _ in range(rng.randint(1, 3)))
            # Consul 1.7.3 can crash if a transaction deletes a tree after another write.
            more = [each for each in more if each["KV"]["Verb"] != "delete-tree"]
            return self._send("PUT", "txn", [first, *more])
        node, verb = rng.choice(EXTERNAL_NODES), rng.choice(("get", "set", "set", "delete"))
        service, check = self._service(), self._check(node)
        operation: dict[str, Any] = {"Node": {"Verb": verb, "Node": self._node(node)}}
        needs = []
        # Consul 1.7.3 reports success for a service on a missing node.
        if rng.random() < 0.4 and self._stored(f"catalog/node/{node}"):
            operation = {"Service": {"Verb": verb, "Node": node, "Service": service}}
            needs = self._to_change(node, service["ID"]) + self._to_register(service["Service"])
        elif rng.random() < 0.6:
            operation = {"Check": {"Verb": verb, "Check": check}}
            needs = self._to_change(node, check.get("ServiceID", ""), check["CheckID"])
        return self._send("PUT", "txn", [operation], also_needs=needs)

    def _kv_operation(self) -> dict[str, Any]:
        verb = self._rng.choice(
            [
                "set",
                "set",
                "cas",
                "get",
                "get-tree",
                "delete",
                "delete-tree",
                "delete-cas",
                "check-not-exists",
                "check-index",
                "lock",
                "unlock",
                "check-session",
            ]
        )
        fields = {"Verb": verb, "Key": self._prefix() if "tree" in verb else self._rng.choice(KEYS)}
        if verb == "get-tree":
            fields["Key"] = fields["Key"] or "a"  # Consul 1.7.3 rejects an empty prefix
        if verb in ("lock", "unlock", "check-session"):
            fields["Session"] = self._choose_id("session/list")[0]
        return {"KV": {**fields, "Value": "MQ=="}}

    # ---- the catalog ----------------------------------------------------------------------------

    def _node(self, name: str) -> dict[str, Any]:
        address = "10.0.0.2" if self._rng.random() < 0.1 else "10.0.0.1"
        return {"Node": name, "ID": node_id(name), "Address": address}

    def _service(self) -> dict[str, Any]:
        return {"ID": self._rng.choice(_IDS), "Service": self._rng.choice(SERVICES), "Port": 80}

    def _proxy_fields(self) -> dict[str, Any]:
        proxy = {"DestinationServiceName": self._rng.choice(SERVICES)}
        return {"Kind": "connect-proxy", "Proxy": proxy} if self._rng.random() < 0.1 else {}

    def _check(self, node: str) -> dict[str, Any]:
        rng = self._rng
        check = {"Node": node, "CheckID": rng.choice(_CHECKS), "Name": "c", "Status": "passing"}
        if rng.random() < 0.6:
            check |= {"ServiceID": rng.choice(_IDS), "ServiceName": rng.choice(("", *SERVICES))}
        return check

    def catalog_register(self) -> str:
        rng, node = self._rng, self._rng.choice(EXTERNAL_NODES)
        body = {**self._node(node), "SkipNodeUpdate": rng.random() < 0.2}
        body |= {"NodeMeta": {"rack": "1"}} if node < "n-10" and rng.random() < 0.8 else {}
        needs = []
        if rng.random() < 0.7:
            body["Service"] = self._service() | self._proxy_fields()
            needs = self._to_register(body["Service"]["Service"])
        if rng.random() < 0.4:
            body["Check"] = self._check(node)
        owners = self._to_change(node, check_id=body["Check"]["CheckID"]) if "Check" in body else []
        outcome = self._send("PUT", "catalog/register", body, also_needs=needs)
        if outcome == ALLOWED and not self._consul_allows(owners):
            # Here the check's previous owner has kept its copy.
            self._send("PUT", "catalog/register", body, manage=True)
        return outcome

    def catalog_deregister(self) -> str:
        rng = self._rng
        targets = ({}, {"ServiceID": rng.choice(_IDS)}, {"CheckID": rng.choice(_CHECKS)})
        body = {"Node": rng.choice(EXTERNAL_NODES), **rng.choices(targets, (1, 4, 4))[0]}
        return self._send("PUT", "catalog/deregister", body)

    def catalog_read(self) -> str:
        node = self._rng.choice(NODES)
        path = self._rng.choice(
            (
                *("catalog/services", "catalog/nodes", "health/state/any", "health/state/passing"),
                *(f"catalog/node/{node}", f"catalog/node-services/{node}", f"health/node/{node}"),
            )
        )
        query = self._rng.choice(("", "", "?consistent", "?node-meta=rack:1", "?index=1&wait=1ms"))
        if path == "catalog/services":
            return self._send(
                "GET", path + query, rows=lambda names: sorted({*map(label_of, names)})
            )
        if path.startswith("catalog/node/"):
            # Consul matches the rules against service IDs here, and against names everywhere else.
            expected = self._pair.consul.request(
                "GET", f"/v1/catalog/node-services/{node}", token=self.token
            )
            actual = self._pair.kvstore.request("GET", f"/v1/{path}{query}", token=self.token)
            if actual.status == 200 and actual.data:
                services = list(actual.data["Services"].values())
                self._pair.compare(
                    _rows(expected.data), _rows(actual.data | {"Services": services})
                )
            return self._send("GET", path + query, rows=bool)
        return self._send("GET", path + query)

    def service_read(self) -> str:
        rng, pair = self._rng, self._pair
        path = rng.choice(("catalog/service", "health/service", "health/checks"))
        name, query = rng.choice(SERVICES), rng.choice(("", "?passing", "?index=1&wait=1ms"))
        # Fill the response caches with what another token may see.
        pair.kvstore.request("GET", f"/v1/{path}/{name}{query}")
        # Here a lookup also finds the other spellings, of which Consul must allow each row.
        others = [
            pair.consul.request("GET", f"/v1/{path}/{each}{query}", token=self.token)
            for each in _spellings(name) - {name}
        ]
        extra = _rows([row for each in others if each.status == 200 for row in each.data])
        return self._send(
            "GET",
            f"{path}/{name}{query}",
            rows=lambda data: [x for x in _rows(data) if x not in extra],
        )

    # ---- the agent ------------------------------------------------------------------------------

    def agent_register(self) -> str:
        rng = self._rng
        check = {"TTL": "1h", "Status": "passing"}
        if rng.random() < 0.6:
            kind, body = "service", {"ID": rng.choice(_IDS), "Name": rng.choice(SERVICES)}
            body |= {"Port": 80, "Check": check} if rng.random() < 0.6 else {"Port": 80}
            body |= self._proxy_fields()
        else:
            kind, body = "check", {"Name": rng.choice(_CHECKS), **check}
            body["ServiceID"] = rng.choice(("", "", *_IDS))
        needs = self._to_register(body["Name"]) if kind == "service" else []
        outcome = self._send("PUT", f"agent/{kind}/register", body, also_needs=needs)
        if outcome in (ALLOWED, STRICTER):
            # Consul's agent updates the catalog with this token, which may later be revoked.
            self._send("PUT", f"agent/{kind}/register", body, manage=True)
        return outcome

    def agent_write(self) -> str:
        rng, id_ = self._rng, self._rng.choice(_IDS)
        check = rng.choice([*sorted(self._stored("agent/checks")), "missing"])
        path = "agent/" + rng.choice(
            (
                *(f"check/{x}/{check}" for x in ("pass", "warn", "fail", "update", "deregister")),
                *(f"service/deregister/{id_}", f"service/maintenance/{id_}", "maintenance"),
            )
        )
        if "maintenance" not in path:
            return self._send("PUT", path, {"Status": "passing"} if "update" in path else None)
        outcome = self._send("PUT", f"{path}?enable={rng.choice(('true', 'false'))}")
        self._send("PUT", f"{path}?enable=false", manage=True)
        return outcome

    def agent_read(self) -> str:
        id_ = self._rng.choice(_IDS)
        path = self._rng.choice(
            (
                *("services", "checks", f"service/{id_}", f"health/service/id/{id_}"),
                f"health/service/name/{self._rng.choice(SERVICES)}",
            )
        )
        if path == "services":
            return self._send("GET", "agent/services", rows=lambda x: sorted({*x} - {"consul"}))
        return self._send("GET", f"agent/{path}")

    # ---- sessions, queries and events -----------------------------------------------------------

    def session(self) -> str:
        rng, node = self._rng, self._rng.choice(NODES)
        id_, count = self._choose_id("session/list")
        if rng.random() < 0.3 and count < 8 and self._stored(f"catalog/node/{node}"):
            body = {"Checks": [], "NodeChecks": [], "LockDelay": "0s"}
            body |= {} if node == NODE else {"Node": node}
            if (outcome := self._send("PUT", "session/create", body, _nothing)) == ALLOWED:
                self._name_created()
            return outcome
        if rng.random() < 0.4:
            return self._send("PUT", f"session/{rng.choice(('renew', 'destroy'))}/{id_}")
        path = rng.choice(("list", f"node/{node}", f"info/{id_}"))
        return self._send("GET", f"session/{path}", rows=_field("ID"))

    def query(self) -> str:
        rng = self._rng
        id_, count = self._choose_id("query")
        name = rng.choice(QUERIES)
        body = {
            "Name": rng.choice(("", name, name)),
            "Service": {"Service": rng.choice(("web", "db"))},
        }
        if rng.random() < 0.2:
            body["Template"] = {"Type": "name_prefix_match"}
        if not body["Name"]:
            body["Session"] = self._choose_id("session/list")[0]
        # A query without a name has no rule. Here it needs the permission to read its service.
        old = [each for each in self._stored("query") if each["ID"] in id_]
        needs = [
            ("service", x["Service"]["Service"], "read") for x in (body, *old) if not x["Name"]
        ]
        match rng.randrange(0 if count < 6 else 2, 10):
            case 0 | 1:
                if (outcome := self._send("POST", "query", body, _nothing, also_needs=needs)) in (
                    ALLOWED,
                    STRICTER,
                ):
                    self._name_created()
                return outcome
            case 2:
                return self._send("PUT", f"query/{id_}", body, also_needs=needs)
            case 3:
                return self._send("DELETE", f"query/{id_}", also_needs=needs)
            case 4 | 5:
                return self._send("GET", rng.choice(("query", f"query/{id_}")), rows=_field("ID"))
        target = rng.choice((id_, name, name.swapcase(), f"{name}x"))
        return self._send("GET", f"query/{target}/{rng.choice(('execute', 'execute', 'explain'))}")

    def event(self) -> str:
        name = self._rng.choice(EVENTS)
        if self._rng.random() < 0.7:
            query = self._rng.choice(("", f"?name={name}"))
            return self._send("GET", f"event/list{query}", rows=_field("ID"))
        if (outcome := self._send("PUT", f"event/fire/{name}", rows=_nothing)) == ALLOWED:
            alias = self._name_created()
            until(lambda: alias in _field("ID")(self._stored("event/list")), "Consul has the event")
        return outcome

    # ---- administration -------------------------------------------------------------------------

    def cluster(self) -> str:
        path = self._rng.choice(
            [
                "agent/self",
                "agent/members",
                "status/leader",
                "status/peers",
                "catalog/datacenters",
                "snapshot",
                "coordinate/nodes",
                "operator/raft/configuration",
                "operator/autopilot/health",
            ]
        )
        if path == "snapshot" and self._rng.random() < 0.5:
            return self._send("PUT", path, "not a snapshot")
        outcome = self._send("GET", path, rows=_nothing)
        if path == "agent/members" and outcome == ALLOWED:  # the servers have different names
            (member,) = self._pair.kvstore.request("GET", f"/v1/{path}").data
            is_visible = self._consul_allows([("node", member["Name"], "read")])
            self._pair.compare([member] * is_visible, self._responses[1].data)
        return outcome

    def acl(self) -> str:
        rng = self._rng
        kind, plural = rng.choice((("policy", "policies"), ("role", "roles"), ("token", "tokens")))
        name = rng.choice([x for x in self._acls.records[kind] if not x.startswith("00000000")])
        if rng.random() < 0.5:
            paths = [plural, f"{kind}/<{name}>", "token/self"]
            path = rng.choice(paths + [f"role/name/{name}"] * (kind == "role"))
            return self._send("GET", f"acl/{path}", rows=_nothing)
        body = {"Description": "new"} if kind == "token" else {"Name": "new"}
        path = (
            f"acl/token/{name}/clone" if kind == "token" and rng.random() < 0.5 else f"acl/{kind}"
        )
        if (outcome := self._send("PUT", path, body, _nothing)) != ALLOWED:
            self._send("PUT", path, body, _nothing, manage=True)
        path = f"acl/{kind}/<{self._name_created('AccessorID' if kind == 'token' else 'ID')}>"
        self._send("PUT", path, body, _nothing)
        if self._send("DELETE", path) != ALLOWED:
            self._send("DELETE", path, manage=True)
        return outcome


def _with_ids(side: Side, text: str) -> str:
    return re.sub("<(.*?)>", lambda match: side.ids.get(match[1], match[1]), text)
