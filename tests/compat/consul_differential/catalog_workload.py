"""Catalog and agent registrations, check updates and maintenance mode, with reads in between."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from typing import Any

from kvstore.extensions.consul.catalog.nodes import node_id
from tests.compat.consul_differential import filter_expressions as values
from tests.compat.consul_differential.catalog_reads import AGENT, Reader
from tests.compat.consul_differential.pair import Pair, Response, Side

CONSUL_CONFIG = {"node_name": AGENT, "node_id": node_id(AGENT)}

_NODE_IDS = [node_id(str(number)) for number in range(4)]
_WEIGHTS = ({"Passing": 3, "Warning": 2}, {"Passing": 3}, {"Passing": 1, "Warning": 0})
_INVALID_WEIGHTS = ({"Passing": 0, "Warning": 2}, {"Passing": 3, "Warning": -1})
_EXPIRY_TIMEOUT_S = 30


def operations(pair: Pair, rng: random.Random) -> Iterator[str]:
    # A Consul server registers itself.
    (server,) = pair.consul.request("GET", "/v1/catalog/service/consul").data
    own = {"Name": "consul", "Port": server["ServicePort"], "Meta": server["ServiceMeta"]}
    pair.kvstore.request("PUT", "/v1/agent/service/register", own)
    reader = Reader(pair, rng)
    writer = _Writer(pair, rng, reader)
    weights = {
        writer.catalog_register: 500,
        writer.catalog_register_again: 40,
        writer.catalog_deregister: 150,
        writer.service_register: 300,
        writer.service_deregister: 80,
        writer.check_register: 120,
        writer.check_deregister: 150,
        writer.check_update: 300,
        writer.service_maintenance: 100,
        writer.node_maintenance: 50,
        writer.check_expiry: 1,
    }
    while True:
        (write,) = rng.choices(list(weights), list(weights.values()))
        write()
        yield write.__name__.replace("_", " ")
        reader.read("health/state/any")
        yield "health/state"
        for _ in range(3):
            yield reader.random_read()


def _succeeded(_side: Side, response: Response) -> bool:
    """Consul 1.7.3 returns 500 for many errors for which later versions return 404."""
    return response.status == 200


class _Writer:
    def __init__(self, pair: Pair, rng: random.Random, reader: Reader) -> None:
        self._pair = pair
        self._rng = rng
        self._reader = reader

    def _put(self, path: str, body: Any = None) -> bool:
        return self._pair.send("PUT", f"/v1/{path}", body, view=_succeeded)[0].status == 200

    def _get(self, path: str) -> Any:
        return self._pair.consul.request("GET", f"/v1/{path}").data

    def _some(self, **fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if self._rng.random() < 0.5}

    def _meta(self) -> dict[str, str]:
        return self._some(**{key: self._rng.choice(values.META_VALUES) for key in values.META_KEYS})

    def _service(self, node: str, name_field: str) -> dict[str, Any]:
        rng = self._rng
        service_id = rng.choice(values.SERVICE_IDS)
        name, tags = rng.choice(values.SERVICES), rng.choices(values.TAGS, k=rng.randint(0, 3))
        # Consul copies the name and tags into each check, and does not update the copies.
        for check in self._get(f"health/node/{node}"):
            if check["ServiceID"] == service_id:
                name, tags = check["ServiceName"], check["ServiceTags"]
        tagged = {"Address": rng.choice(values.ADDRESSES), "Port": rng.choice(values.PORTS)}
        optional = self._some(
            Address=rng.choice(values.ADDRESSES),
            Port=rng.choice(values.PORTS),
            Meta=self._meta(),
            Weights=rng.choice(_WEIGHTS if rng.random() < 0.9 else _INVALID_WEIGHTS),
            TaggedAddresses=self._some(lan=tagged, wan=tagged),
        )
        if node != AGENT:  # on an agent, this makes the result depend on anti-entropy timing
            optional |= self._some(EnableTagOverride=True)
        return {"ID": service_id, name_field: name, "Tags": tags, **optional}

    def _check(self) -> dict[str, Any]:
        rng = self._rng
        status = rng.choice(("passing", "passing", *values.STATUSES, ""))
        notes = self._some(Notes=rng.choice(values.META_VALUES))
        return {"Name": rng.choice(values.CHECK_IDS), "Status": status, **notes}

    def _agent_check_id(self) -> str:
        return self._rng.choice([*sorted(self._get("agent/checks")), "unknown"])

    # ---- catalog -------------------------------------------------------------------------

    def catalog_register(self) -> dict[str, Any] | None:
        rng = self._rng
        node = rng.choice(values.NODES)
        body = {"Node": node, "Address": rng.choice(values.ADDRESSES)}
        body |= self._some(
            NodeMeta=self._meta(),
            TaggedAddresses=self._some(wan=rng.choice(values.ADDRESSES)),
            SkipNodeUpdate=rng.random() < 0.5,
        )
        if rng.random() < 0.1:
            body["ID"] = rng.choice(_NODE_IDS)
        owners = ["", rng.choice(values.SERVICE_IDS)]
        if rng.random() < 0.7:
            body["Service"] = service = self._service(node, "Service")
            owners += [service["ID"]] * 6
        checks = [
            {
                **self._check(),
                **self._some(CheckID=rng.choice(values.CHECK_IDS), Output=rng.choice("xy")),
                "ServiceID": rng.choice(owners),
            }
            for _ in range(rng.randint(0, 3))
        ]
        if checks and rng.random() < 0.5:
            body["Check"] = checks.pop()
        if checks and rng.random() < 0.03:
            checks[0]["Node"] = rng.choice(values.NODES)
        body["Checks"] = checks
        return body if self._put("catalog/register", body) else None

    def catalog_register_again(self) -> None:
        """A repeated registration must not wake blocking queries."""
        body = self.catalog_register()
        if body is not None:
            paths = [f"health/service/{name}" for name in values.SERVICES]
            paths += ["catalog/services", "catalog/nodes", "health/state/any"]
            before = [self._reader.read(path)[1].index for path in paths]
            self._put("catalog/register", body)
            after = [self._reader.read(path)[1].index for path in paths]
            self._pair.compare(before, after, "indexes after a repeated registration")

    def catalog_deregister(self) -> None:
        rng = self._rng
        body = self._some(
            ServiceID=rng.choice(values.SERVICE_IDS), CheckID=rng.choice(values.CHECK_IDS)
        )
        self._put("catalog/deregister", {"Node": rng.choice(values.NODES), **body})

    # ---- agent ---------------------------------------------------------------------------

    def service_register(self) -> None:
        rng = self._rng
        body = self._service(AGENT, "Name")
        checks = [
            {**self._check(), **self._some(CheckID=check_id), "TTL": "1h"}
            for check_id in rng.sample(values.CHECK_IDS[:3], rng.randint(0, 3))
        ]
        if checks and rng.random() < 0.5:
            body["Check"] = checks.pop()
        query = rng.choice(("", "", "?replace-existing-checks", "?replace-existing-checks=true"))
        self._put(f"agent/service/register{query}", {**body, "Checks": checks})

    def service_deregister(self) -> None:
        service_id = self._rng.choice(values.SERVICE_IDS)
        if service_id in self._get("agent/services"):  # otherwise 200 in Consul 1.7.3, later 404
            self._put(f"agent/service/deregister/{service_id}")
        else:
            self.service_register()

    def check_register(self) -> None:
        rng = self._rng
        body = {**self._check(), **self._some(ID=rng.choice(values.CHECK_IDS)), "TTL": "1h"}
        if rng.random() < 0.8:
            body["ServiceID"] = rng.choice(values.SERVICE_IDS)
        self._put("agent/check/register", body)

    def check_deregister(self) -> None:
        existing = sorted(self._get("agent/checks"))  # otherwise 200 in Consul 1.7.3, later 404
        if existing:
            self._put(f"agent/check/deregister/{self._rng.choice(existing)}")
        else:
            self.check_register()

    def check_update(self) -> None:
        rng = self._rng
        check_id, output = self._agent_check_id(), rng.choice("xyz")
        before = self._get("agent/checks").get(check_id)
        if rng.random() < 0.5:
            verb = rng.choice(("pass", "pass", "warn", "fail"))
            self._put(f"agent/check/{verb}/{check_id}?note={output}")
        else:
            status = rng.choice((*values.STATUSES, "passing", "unknown"))
            self._put(f"agent/check/update/{check_id}", {"Status": status, "Output": output})
        expected, actual = (each.data.get(check_id) for each in self._reader.read("agent/checks"))
        if before is not None and before["Status"] != expected["Status"]:
            self._pair.compare(expected["Output"], actual["Output"], "outputs")

    def _maintenance(self) -> str:
        enable = self._rng.choice(("true", "false", "0", "maybe"))
        return f"enable={enable}{self._rng.choice(('', '&reason=a', '&reason=b'))}"

    def service_maintenance(self) -> None:
        service_id = self._rng.choice(values.SERVICE_IDS)
        self._put(f"agent/service/maintenance/{service_id}?{self._maintenance()}")

    def node_maintenance(self) -> None:
        self._put(f"agent/maintenance?{self._maintenance()}")

    def check_expiry(self) -> None:
        """A TTL check expires, and stays critical while the service's other checks change."""
        checks = [
            {"CheckID": check_id, "TTL": ttl, "Status": "passing"}
            for check_id, ttl in self._rng.sample((("short", "1s"), ("long", "1h")), 2)
        ]
        service = {"Name": "expiring", "Checks": checks}
        self._put("agent/service/register", service)
        deadline = time.monotonic() + _EXPIRY_TIMEOUT_S
        for side in self._pair.sides:
            while time.monotonic() < deadline:
                rows = side.request("GET", "/v1/health/checks/expiring").data
                if any(row["Status"] == "critical" for row in rows):
                    break
                time.sleep(0.05)
        for path, body in (
            ("agent/check/warn/long", None),
            ("agent/check/deregister/long", None),
            ("agent/service/register", service),
            ("agent/service/deregister/expiring", None),
        ):
            self._put(path, body)
            self._reader.read("health/service/expiring")
