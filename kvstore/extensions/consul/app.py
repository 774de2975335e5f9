"""Assembles the Consul HTTP API from its groups of endpoints and their background work."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul.acl.endpoints import AclEndpoints
from kvstore.extensions.consul.agent import AgentReads, AgentWrites
from kvstore.extensions.consul.autopilot import AutopilotEndpoints
from kvstore.extensions.consul.catalog.endpoints import CatalogEndpoints
from kvstore.extensions.consul.catalog.health import HealthEndpoints
from kvstore.extensions.consul.catalog.lookups import ServiceReader
from kvstore.extensions.consul.catalog.registration import Registrar
from kvstore.extensions.consul.catalog.view import ConsulView
from kvstore.extensions.consul.checks.expiry import CheckReaper
from kvstore.extensions.consul.cluster import ClusterEndpoints
from kvstore.extensions.consul.events import EventEndpoints
from kvstore.extensions.consul.http.consistency import BlockedReads
from kvstore.extensions.consul.http.router import RouteGroup, Router
from kvstore.extensions.consul.kv.endpoints import KvEndpoints
from kvstore.extensions.consul.kv.store import KeyStore
from kvstore.extensions.consul.kv.watches import KeyWatches
from kvstore.extensions.consul.prepared_queries import QueryEndpoints
from kvstore.extensions.consul.sessions.checks import SessionChecks
from kvstore.extensions.consul.sessions.endpoints import SessionEndpoints
from kvstore.extensions.consul.sessions.lock_delays import LockDelays
from kvstore.extensions.consul.snapshot.endpoints import SnapshotEndpoints
from kvstore.extensions.consul.storage import Leases
from kvstore.extensions.consul.txn import TxnEndpoint
from kvstore.frontends.http.application import Application


def make_app(context: ExtensionContext) -> Application:
    """Creates the application for the Consul listeners."""
    view = ConsulView(context)
    registrar = Registrar(context, view)
    reader = ServiceReader(context, view)
    snapshots = SnapshotEndpoints(context, view.keys)
    watches, delays, leases = KeyWatches(context), LockDelays(context), Leases(context.store)
    key_store = KeyStore(context, delays)
    session_checks = SessionChecks(context, view)
    blocked_reads = BlockedReads(context)
    groups: tuple[RouteGroup, ...] = (
        AgentWrites(context, registrar),
        AgentReads(context, reader),
        CatalogEndpoints(reader, registrar),
        HealthEndpoints(reader),
        ClusterEndpoints(context),
        AutopilotEndpoints(context),
        snapshots,
        QueryEndpoints(context, reader),
        KvEndpoints(key_store, watches),
        SessionEndpoints(context, watches, leases, session_checks, key_store.index),
        TxnEndpoint(context, key_store, view),
        EventEndpoints(context, watches, leases),
        AclEndpoints(context, view),
    )
    reaper = CheckReaper(context, view, registrar)

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        view.start()
        async with context.member.task_scope("consul") as supervisor:
            supervisor.start("nodes", view.keys.run)
            supervisor.start("checks", reaper.run)
            supervisor.start("lock delays", delays.run)
            supervisor.start("sessions", session_checks.run)
            supervisor.start("keys", key_store.index.run)
            supervisor.start("blocked reads", blocked_reads.run)
            try:
                yield
            finally:
                view.change_index.close()
                watches.stop()
                await snapshots.stop()
                view.stop()

    return Router(context, groups, blocked_reads, registrar.has_check).application(lifespan)
