"""Random policies, roles and tokens, which are kept the same on both servers."""

from __future__ import annotations

import json
import random
import uuid
from typing import Any

from tests.compat.consul_differential.pair import Pair, Response, Side
from tests.support.consul.real import ANONYMOUS, NODE

KEYS = ("a", "a/", "a/b", "a/b/c", "a/B", "a/b_c", "a/b-c", "ab", "A/b", "b/é", "b/x")
SERVICES = ("web", "Web", "web-app", "web_app", "web-sidecar-proxy", "db", "db2")
EXTERNAL_NODES = ("n-1", "n_1", "n-10", "Edge")
NODES = (NODE, *EXTERNAL_NODES)
QUERIES = ("q", "q-a", "q_a", "Find")
EVENTS = ("deploy", "Deploy", "deploy-eu", "restart")
_NAMES = {
    "key": KEYS,
    "service": SERVICES,
    "node": NODES,
    "session": NODES,
    "agent": (NODE,),
    "query": QUERIES,
    "event": EVENTS,
}
_LEVELS = ("read", "read", "write", "write", "write", "deny")
_COUNTS = {"policy": 7, "role": 3, "token": 5}


def random_uuid(rng: random.Random) -> str:
    return str(uuid.UUID(int=rng.getrandbits(128), version=4))


def random_rules(rng: random.Random) -> str:
    """Returns rules in HCL or JSON. In HCL, a name may have several rules."""
    rules = []
    for kind, names in _NAMES.items():
        levels = (*_LEVELS, "list") if kind == "key" else _LEVELS
        if rng.random() < 0.4:
            rules.append((f"{kind}_prefix", "", rng.choice(levels)))
        for name in rng.choices(names, k=rng.randrange(4 if len(names) > 1 else 2)):
            spelled = name.swapcase() if rng.random() < 0.1 else name
            if rng.random() < 0.5:
                rules.append((kind, spelled, rng.choice(levels)))
            else:
                prefix = spelled[: rng.randint(1, len(name))]
                rules.append((f"{kind}_prefix", prefix, rng.choice(levels)))
    rng.shuffle(rules)
    fields: dict[str, Any] = {
        kind: rng.choice(_LEVELS) for kind in ("acl", "operator", "keyring") if rng.random() < 0.2
    }
    if rng.random() < 0.6:
        lines = [f'{kind} "{name}" {{ policy = "{level}" }}' for kind, name, level in rules]
        return "\n".join([*lines, *(f'{kind} = "{level}"' for kind, level in fields.items())])
    for kind, name, level in rules:
        fields.setdefault(kind, {})[name] = {"policy": level}
    return json.dumps(fields, ensure_ascii=False)


class Acls:
    """Changes the ACLs with the management token."""

    def __init__(self, pair: Pair, rng: random.Random) -> None:
        self._pair = pair
        self._rng = rng
        self.records: dict[str, dict[str, Any]] = {kind: {} for kind in _COUNTS}
        """By kind, the bodies by name or accessor ID."""
        self.deleted_secret = random_uuid(rng)
        # Consul 1.7.3 has no node identities, so it gets the policies that they stand for.
        for node in EXTERNAL_NODES:
            rules = f'node "{node}" {{ policy = "write" }} service_prefix "" {{ policy = "read" }}'
            policy = {"Name": f"node-{node}", "Rules": rules}
            pair.send("PUT", "/v1/acl/policy", policy, _status)
        self._fixed_policies = {}
        for each in pair.consul.request("GET", "/v1/acl/policies").data:
            pair.consul.name_id(each["Name"], each["ID"])
            path = f"/v1/acl/policy/{each['ID']}"
            self._fixed_policies[each["Name"]] = pair.consul.request("GET", path).data
        for kind, count in _COUNTS.items():
            for _ in range(count):
                self._save(kind, "")

    def change(self) -> str:
        """Creates, updates or deletes a record, and returns the kind of the operation."""
        rng = self._rng
        kind = rng.choice(("policy", "policy", "role", "token", "token"))
        names = [each for each in self.records[kind] if each != ANONYMOUS]
        if len(names) < _COUNTS[kind]:
            self._save(kind, "")
            return f"create {kind}"
        if rng.random() < 0.75:
            self._save(kind, rng.choice([*names, ANONYMOUS] if kind == "token" else names))
            return f"update {kind}"
        name = rng.choice(names)
        self._pair.send("DELETE", lambda side: f"/v1/acl/{kind}/{side.ids.get(name, name)}")
        self.deleted_secret = self.records[kind].pop(name).get("SecretID", self.deleted_secret)
        return f"delete {kind}"

    def choose_token(self) -> tuple[str, str]:
        """Returns a secret, and a description of its permissions."""
        if self._rng.random() < 0.04:
            return self.deleted_secret, "a deleted token"
        token = self._rng.choice(list(self.records["token"].values()))
        roles = [self.records["role"].get(link["Name"], {}) for link in token["Roles"]]
        owners = map(_without_node_identities, (token, *roles))
        names = {link["Name"] for each in owners for link in each.get("Policies", ())}
        lines = [str(each) for each in (token, *roles)]
        for name, policy in {**self.records["policy"], **self._fixed_policies}.items():
            if name not in names:
                continue
            lines.append(str(policy))
            # When Consul 1.7.3 merges a token's service rules, it modifies its cached policies, and
            # so the permissions of other tokens. A new description evicts a policy from the cache.
            path = f"/v1/acl/policy/{self._pair.consul.ids[name]}"
            self._pair.consul.request("PUT", path, {**policy, "Description": str(uuid.uuid4())})
        # The management token must be resolved while `global-management` is unmodified.
        self._pair.consul.request("GET", "/v1/acl/roles")
        return token.get("SecretID", ""), "\n".join(lines)

    def _save(self, kind: str, existing: str) -> None:
        rng = self._rng
        name = existing or random_uuid(rng)
        body: dict[str, Any] = {"AccessorID" if kind == "token" else "Name": name}
        if kind == "policy":
            body |= {"Rules": random_rules(rng), "Datacenters": self._datacenters()}
        else:
            body["Policies"] = self._links("policy", 3)
            body["ServiceIdentities"] = [
                {"ServiceName": service, "Datacenters": self._datacenters()}
                for service in ("web", "web_app", "db")
                if rng.random() < 0.08
            ]
            body["NodeIdentities"] = [
                {"NodeName": node, "Datacenter": rng.choice(("dc1", "dc1", "dc2"))}
                for node in ("n-1", "n_1")
                if rng.random() < 0.08
            ]
            if rng.random() < 0.03:
                body["Policies"].append({"Name": "global-management"})
        if kind == "token":
            body["Roles"] = self._links("role", 2) if rng.random() < 0.4 else []
            if name != ANONYMOUS:
                body["SecretID"] = f"5ec2e7{name[6:]}"
        responses = self._pair.send(
            "PUT",
            lambda side: f"/v1/acl/{kind}" + (existing and f"/{side.ids.get(name, name)}"),
            lambda side: _without_node_identities(body) if side is self._pair.consul else body,
            _status,
            record=False,
        )
        for side, response in zip(self._pair.sides, responses, strict=True):
            assert response.status == 200, response
            side.name_id(name, response.data.get("ID", name))
        self.records[kind][name] = body

    def _links(self, kind: str, most: int) -> list[dict[str, str]]:
        names = self._rng.sample(list(self.records[kind]), self._rng.randint(0, most))
        return [{"Name": name} for name in names]

    def _datacenters(self) -> list[str]:
        return self._rng.choices(([], ["dc1", "dc2"], ["dc2"]), (8, 1, 1))[0]


def _without_node_identities(body: dict[str, Any]) -> dict[str, Any]:
    body = dict(body)
    for identity in body.pop("NodeIdentities", ()):
        if identity["Datacenter"] == "dc1":
            body["Policies"] = [*body["Policies"], {"Name": f"node-{identity['NodeName']}"}]
    return body


def _status(_side: Side, response: Response) -> int:
    return response.status
