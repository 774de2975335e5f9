"""What members load even if Consul's API is off: tables, DNS names, check expiry, audit rules."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.base.async_import import load
from kvstore.base.audit_events import CHANGE, AuditRule, AuditRules, listed
from kvstore.extensions.consul.flags import CONSUL_FLAGS
from kvstore.model.names import CONSUL_CATALOG_PREFIX, NODES_PREFIX, node_of_key
from kvstore.registry.catalog_tables import TableSpec

if TYPE_CHECKING:
    from kvstore.api.context import Component, ExtensionContext
    from kvstore.api.dns_names import DnsNames
    from kvstore.server.settings import Settings

TABLES: Final = (
    TableSpec(CONSUL_CATALOG_PREFIX),  # node records and the keys of TTL checks
    TableSpec(NODES_PREFIX, name_of=lambda key: node_of_key(key).lower()),
)
"""DNS serves node records on every member."""


# ---- the component ------------------------------------------------------------------------------


def configure_consul(settings: Settings, notes: list[str]) -> Component:
    """Returns the component, which every member runs. Raises UsageError."""
    configured: Component | None = None
    if any(flag.name in settings.explicit for flag in CONSUL_FLAGS):
        from kvstore.extensions.consul.component import configure_api

        configured = configure_api(settings, notes)

    def component(context: ExtensionContext) -> AbstractAsyncContextManager[None] | None:
        context.serve.dns_names(partial(_serving_names, context))
        if not settings.list("listen-consul"):
            expire_checks = partial(_expire_checks, context)
            context.serve.while_serving(context.member.running("consul checks", expire_checks))
        return None if configured is None else configured(context)

    return component


@asynccontextmanager
async def _serving_names(context: ExtensionContext, names: DnsNames) -> AsyncIterator[None]:
    await load("kvstore.extensions.consul.dns")
    from kvstore.extensions.consul.dns import serving_names

    async with serving_names(names, context):
        yield


async def _expire_checks(context: ExtensionContext) -> None:
    """Lets a member without the API expire checks too, because those that serve it may be down.

    Loads the code only once the cluster has a node or a TTL check.
    """
    has_keys = asyncio.Event()
    indexer = context.registry.follow_table(
        "consul preload", CONSUL_CATALOG_PREFIX, lambda _changes: has_keys.set()
    )
    indexer.start()
    try:
        await has_keys.wait()
    finally:
        indexer.stop()
    await load("kvstore.extensions.consul.checks.expiry")
    from kvstore.extensions.consul.checks.expiry import run_without_api

    await run_without_api(context)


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
