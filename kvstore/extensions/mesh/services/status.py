"""Adds the status of Gateway API resources to a Get response."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from kvstore.base.fair_threads import FairExecutor
from kvstore.extensions.mesh.config_cache import ConfigSnapshot
from kvstore.extensions.mesh.envoy.push_context import GATEWAY
from kvstore.extensions.mesh.gateway_api.schema import SCHEMA
from kvstore.extensions.mesh.gateway_reports import RunningGateway, running_gateways
from kvstore.extensions.mesh.model import Kind
from kvstore.extensions.mesh.names import DocumentName, document_key
from kvstore.extensions.mesh.proxies import GatewayAcks
from kvstore.extensions.mesh.services.gateway_acks import AckCollector
from kvstore.extensions.mesh.status.context import StatusContext
from kvstore.extensions.mesh.status.reporter import StatusReporter
from kvstore.extensions.mesh.workloads import service_view
from kvstore.model.instances import is_routable
from kvstore.registry.authorization import may_read
from kvstore.registry.catalog import Catalog
from kvstore.registry.catalog_tables import StoredResource
from kvstore.store.node.users import Principal, Users

__all__ = ("MeshStatus",)

_WITH_LISTENERS: Final = (Kind.KUBERNETES_GATEWAY, Kind.LISTENER_SET)


class MeshStatus:
    """Computes status at one member. `threads` must run one function at a time."""

    def __init__(
        self, users: Users, catalog: Catalog, acks: AckCollector, threads: FairExecutor
    ) -> None:
        self._users = users
        self._catalog = catalog
        self._acks = acks
        self._threads = threads
        self._reporter = StatusReporter()

    async def add(
        self,
        messages: Sequence[Any],
        snapshot: ConfigSnapshot,
        stored: Mapping[bytes, StoredResource],
        user: Principal | None,
    ) -> None:
        """Sets `status` in Document messages. `stored` has all resources, readable or not.

        As in Kubernetes, status reflects resources that the user may not read.
        """
        by_key = {
            document_key(each.name.kind, DocumentName(each.name.namespace, each.name.name)): each
            for each in messages
            # A resource written after the snapshot has not been evaluated yet.
            if each.name.kind in SCHEMA and each.mod_revision <= snapshot.revision
        }
        if not by_key:
            return
        await self._catalog.vacant.load()
        gateways = self._gateways()
        needs_acks = gateways and any(it.name.kind in _WITH_LISTENERS for it in by_key.values())
        acks = await self._acks.collect() if needs_acks else GatewayAcks({})
        context = StatusContext(
            snapshot.policies,
            {key: each.revision for key, each in stored.items()},
            {*self._catalog.services, *self._catalog.vacant.names},
            gateways,
            acks,
            partial(may_read, self._users.permissions(user)),
            len(self._users.readable(user, stored)) == len(stored),
        )
        await self._threads.run(partial(self._fill, by_key, context))

    def _gateways(self) -> Sequence[RunningGateway]:
        return running_gateways(
            service_view(name, (it for it in service.instances() if is_routable(it.status)), {})
            for name, service in self._catalog.services.items()
            if name.service == GATEWAY
        )

    def _fill(self, messages: Mapping[bytes, Any], context: StatusContext) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        generations = {key: each.generation for key, each in messages.items()}
        for key, status in self._reporter.report(generations, context, now).items():
            messages[key].status = json.dumps(status, separators=(",", ":")).encode()
