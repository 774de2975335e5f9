"""Consul's tables, check expiry and audit rules, which members load even if the API is off."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from kvstore.base.async_import import load
from kvstore.base.audit_events import CHANGE, AuditRule, AuditRules, listed
from kvstore.model.names import CONSUL_CATALOG_PREFIX, NODES_PREFIX, node_of_key
from kvstore.registry.catalog_tables import TableSpec

if TYPE_CHECKING:
    from kvstore.server.component import ComponentContext

TABLES: Final = (
    TableSpec(CONSUL_CATALOG_PREFIX),  # node records and the keys of TTL checks
    TableSpec(NODES_PREFIX, name_of=lambda key: node_of_key(key).lower()),
)
"""DNS serves node records on every member."""


# ---- check expiry -------------------------------------------------------------------------------


def expire_checks(context: ComponentContext) -> None:
    """Lets a member without the API expire checks too, because those that serve it may be down."""
    catalog, has_keys = context.registry.catalog, asyncio.Event()

    async def run() -> None:
        """Loads the code only once the cluster has a node or a TTL check."""
        indexer = catalog.follow_table(
            "consul preload", CONSUL_CATALOG_PREFIX, lambda _changes: has_keys.set()
        )
        indexer.start()
        try:
            await has_keys.wait()
        finally:
            indexer.stop()
        await load("kvstore.extensions.consul.checks.expiry")
        from kvstore.extensions.consul.checks.expiry import run_without_api

        await run_without_api(context.http_context())

    if not context.sockets["listen-consul"]:
        context.while_serving.append(context.member.supervisor.running("consul checks", run))


# ---- audit rules --------------------------------------------------------------------------------
# What the audit log records from the query string and the body of Consul's requests.


_ROUTES: Final = {
    r"\w+ /v1/.*": "datacenter=?dc",
    "PUT /v1/agent/(maintenance|service/maintenance/.*)": "enable=?enable",
    "PUT /v1/agent/service/register": (
        "address=Address ports[]=Port weight=Weights.Passing checks[]=Check.CheckID,Checks.CheckID"
        " check_statuses[]=Check.Status,Checks.Status replace_checks=?replace-existing-checks"
    ),
    "PUT /v1/agent/check/register": "check=ID,CheckID,Name check_status=Status ttl=TTL",
    "PUT /v1/agent/check/update/.*": "check_status=Status",
    "PUT /v1/catalog/register": (
        "datacenter=Datacenter node=Node node_address=Address address=Service.Address"
        " ports[]=Service.Port weight=Service.Weights.Passing"
        " checks[]=Checks.CheckID,Check.CheckID,Checks.Name,Check.Name"
        " check_statuses[]=Checks.Status,Check.Status"
    ),
    "PUT /v1/catalog/deregister": (
        "datacenter=Datacenter node=Node service_id=ServiceID check=CheckID"
    ),
    "PUT /v1/acl/(token|role|policy)(/.*)?": (
        "name=Name policies[]=Policies.ID,Policies.Name roles[]=Roles.ID,Roles.Name"
        " service_identities[]=ServiceIdentities.ServiceName"
        " node_identities[]=NodeIdentities.NodeName"
    ),
    "PUT /v1/session/create": "name=Name behavior=Behavior ttl=TTL",
    "(POST|PUT) /v1/query(/.*)?": "name=Name target_service=Service.Service",
    "PUT /v1/event/fire/.*": "node_filter=?node service_filter=?service tag_filter=?tag",
}
_IMPORT: Final = AuditRule(
    CHANGE,
    listed("object=kind object_id=id saved=record", saved=bool),
    lambda request: bool(request.id),
)
AUDIT_RULES: Final = AuditRules({"/kvstore.consul.v1.Consul/ImportAcl": _IMPORT}, routes=_ROUTES)
