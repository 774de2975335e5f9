"""Assembles the components of the quota service."""

from __future__ import annotations

from kvstore.api.context import ExtensionContext
from kvstore.extensions.mesh.ext_authz.authorizer import Authorizer
from kvstore.extensions.mesh.ext_authz.grant_client import GrantClient
from kvstore.extensions.mesh.ext_authz.grant_server import GrantServer
from kvstore.extensions.mesh.ext_authz.plan_sync import PlanIndexSync
from kvstore.extensions.mesh.ext_authz.usage_recorder import UsageRecorder
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import CLIENTS_PREFIX


class QuotaComponents:
    """The quota components of one member."""

    def __init__(self, context: ExtensionContext) -> None:
        member = context.member
        index = PlanIndex()
        self.authorizer = Authorizer(
            member, index, lambda account: self.grant_client.request_grant(account)
        )
        self.grant_client: GrantClient = GrantClient(member, self.authorizer)
        self.grant_server = GrantServer(context, index)
        self.usage_recorder = UsageRecorder(context.store, member, self.authorizer)
        self._index_sync = PlanIndexSync(context.registry, index, self._changed)

    async def open(self) -> None:
        """Waits until all clients and plans are loaded."""
        self._index_sync.indexer.start()
        try:
            await self._index_sync.indexer.wait_ready()
        except BaseException:  # the caller has been canceled, and discards these components
            self._index_sync.indexer.stop()
            raise

    def _changed(self, key: bytes) -> None:
        self.authorizer.changed(key)
        client = key.removeprefix(CLIENTS_PREFIX).decode(errors="replace")
        if key.startswith(CLIENTS_PREFIX) and client not in self.authorizer.index.clients:
            self.grant_server.remove(client)

    async def close(self) -> None:
        """Returns unused allowance and persists the usage counters."""
        self._index_sync.indexer.stop()
        await self.grant_client.close()
        await self.usage_recorder.close()
        await self.grant_server.close()
