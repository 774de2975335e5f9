"""Coordinates the active mesh configuration, the resource cache and the xDS clients of one member.

Changes to instances or configuration invalidate resources, which are rebuilt in short time slices
and pushed to their subscribers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Container, Iterable, Sequence
from time import perf_counter
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.api.registry import RegistryApi
from kvstore.extensions.mesh.envoy.backends import Outline, outline_of
from kvstore.extensions.mesh.envoy.gateway.unserved_listeners import unserved_listeners
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.push_context import INSTANCE_ORDER
from kvstore.extensions.mesh.envoy.resources import BuildResult, Reference, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.proxies import GatewayAck, Proxy
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.xds.authorization import ClientAccess
from kvstore.extensions.mesh.xds.cache import CacheSubscriber, ResourceCache
from kvstore.extensions.mesh.xds.invalidation import scope_of_change
from kvstore.extensions.mesh.xds.mtls_rollout import MtlsRollout
from kvstore.extensions.mesh.xds.stream import EndpointSubscriber, XdsStream, proxy_of
from kvstore.frontends.grpc.call import StreamWriter
from kvstore.model.fields import ServiceName
from kvstore.registry.catalog_entries import CatalogEntry, Delta
from kvstore.store.statemachine.auth.principal import Principal as User

NOTIFY_BATCH_SIZE: Final = 50
"""Clients notified per event loop iteration."""
WORK_S: Final = 0.003
"""Time slice for building resources."""
BURST_WORK_S: Final = 0.0003
"""Time slice for low-priority resources during a burst of connections."""
BURST_CONNECTIONS: Final = 20
BURST_GAP_S: Final = 0.05
"""This many connections, each within `BURST_GAP_S` of the last, constitute a burst."""


class XdsServer:
    """One member's xDS server. Implements `kvstore.extensions.mesh.xds.stream.StreamHost`."""

    def __init__(
        self, context: ExtensionContext, config: MeshConfigSource, vacant: Collection[ServiceName]
    ) -> None:
        """`vacant` is a live view of the services that have lost their last instance."""
        registry, member = context.registry, context.member
        self.name: Final = member.name
        self.cache: Final = ResourceCache()
        self._registry = registry
        self._access = context.access
        self._member = member
        self._config = config
        self._vacant = vacant
        self._policies: Policies | None = None
        self._policies_revision = 0
        self._translation: Translation | None = None
        self._config_changed = asyncio.Event()
        self._has_config = asyncio.Event()
        self._is_scheduled = False
        self._connections = _BurstDetector()
        self._streams: dict[XdsStream, None] = {}
        self._outdated: dict[CacheSubscriber, list[Reference] | None] = {}
        """Clients that must resubscribe because a configuration change may have altered resource
        sharing. None means all of the client's resources."""
        self._outlines = _Outlines(registry)
        self._rollout = MtlsRollout(self._reload_config)
        self._indexer = registry.follow(
            "xds endpoints", self._catalog_changed, on_ready=self._recheck_acks
        )
        self._indexer.start()
        registry.subscribe_to_vacant_services(self._vacant_changed)
        registry.track_subscribers(self.endpoint_subscribers)
        config.follow("xds configuration", self._reload_config).start()
        member.start_task("xds configuration", self._follow_config)

    async def open(self) -> None:
        """Waits until the configuration is loaded and clients can be served."""
        await self._indexer.wait_ready()
        if not self._has_config.is_set():
            # If it cannot be loaded, the client gets the error and tries another member.
            await self._config.snapshot()
            await self._has_config.wait()

    # ---- clients -------------------------------------------------------------------------------

    def connect(self, user: User | None, writer: StreamWriter, *, sotw: bool) -> XdsStream:
        """Creates the stream of a new client. Raises EtcdError if authentication is enabled and
        there is no user."""
        client_access = ClientAccess(self._access, user, writer)
        stream = XdsStream(self, client_access, writer, self._member.wall_ms(), sotw=sotw)
        self._streams[stream] = None
        self._connections.count()
        return stream

    def disconnected(self, stream: XdsStream, results: Collection[BuildResult]) -> None:
        """Removes a disconnected client, so that no drain waits for its ACK."""
        self._streams.pop(stream, None)
        self._outdated.pop(stream, None)
        self.acknowledged(stream, results)

    def reauthorize(self) -> None:
        """Re-authorizes all clients after a change to users or roles."""
        for stream in list(self._streams):
            stream.reauthorize()

    @property
    def revision(self) -> int:
        """The store revision that the resources reflect."""
        return self._registry.revision

    @property
    def is_behind(self) -> bool:
        """Whether some changes of instances have yet to invalidate their resources."""
        return not self._indexer.ready

    def own(self, client: XdsClient) -> Sequence[Reference]:
        """Returns the listeners that a client receives without naming them."""
        assert self._translation is not None
        return self._translation.own(client)

    # ---- changes -------------------------------------------------------------------------------

    def _catalog_changed(self, deltas: Sequence[Delta]) -> None:
        """Invalidates resources after instances change. The rebuild is deferred, because the
        catalog calls this during an update."""
        names = {delta.name.of for delta in deltas}
        subscribed = {name for name in names if self.cache.has_dependents(name)}
        outlines = self._outlines.changed(deltas, subscribed, is_behind=self.is_behind)
        self.cache.services_changed(names, outlines)
        self.schedule()

    def _vacant_changed(self, names: Collection[ServiceName]) -> None:
        if self._translation is not None:
            self.cache.services_changed(names, set(names))
            self.schedule()

    def _reload_config(self) -> None:
        self._config_changed.set()

    async def _follow_config(self) -> None:
        """Adopts each new configuration. After a failure, it invalidates all resources first."""
        adopted: Policies | None = None
        while True:
            self._config_changed.clear()
            snapshot = await self._config.snapshot()
            policies = await self._rollout.staged(snapshot.policies)
            self._policies_revision = snapshot.revision
            if policies is not adopted:
                self._policies = policies
                self._adopt(adopted, policies)
                adopted = policies
            self._has_config.set()
            await self._config_changed.wait()

    def _adopt(self, before: Policies | None, policies: Policies) -> None:
        """Invalidates the resources that a configuration change can affect."""
        touched = scope_of_change(before, policies) if before and self._translation else None
        if touched is None:
            self._translate()
            return
        for entry in touched.regrouped_entries(self.cache):
            for subscriber in entry.subscribers:
                outdated = self._outdated.setdefault(subscriber, [])
                if outdated is not None:
                    outdated.append(entry.reference)
        for stream in self._streams if touched.aliases else ():
            if stream.client and touched.changes_listeners(stream.client.node):
                self._outdated[stream] = None
        self._translation = self._translator(policies)
        self.cache.update_builder(self._translation, touched.stale_entries(self.cache))
        self.schedule()

    def _translate(self) -> None:
        """Invalidates all resources."""
        if self._policies is None:
            return
        self._translation = self._translator(self._policies)
        self.cache.reset_builder(self._translation, self._registry.services)
        self._outdated = dict.fromkeys(self._streams)
        self.schedule()

    def _translator(self, policies: Policies) -> Translation:
        return Translation(policies, self._registry.services, self._config.domain, self._vacant)

    # ---- work ----------------------------------------------------------------------------------

    def schedule(self) -> None:
        """Schedules a time slice if there is anything to build or send."""
        if not self._is_scheduled and (self._outdated or not self.cache.is_idle):
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._work)

    def _work(self) -> None:
        self._is_scheduled = False
        now = perf_counter()
        deadline = now + WORK_S
        # Thousands of clients may connect together, and each gets endpoint updates only after its
        # request has been read. Shorten low-priority work until then.
        low_priority_deadline = (
            now + BURST_WORK_S if self._connections.is_bursting(now) else deadline
        )
        try:
            # Resolve which clients share a resource before building any.
            while self._outdated and perf_counter() < deadline:
                subscriber, only = self._outdated.popitem()
                subscriber.resubscribe(only)
            notified = self.cache.notify(NOTIFY_BATCH_SIZE)
            while not self.cache.is_idle and notified < NOTIFY_BATCH_SIZE:
                if perf_counter() > (deadline if self.cache.is_urgent else low_priority_deadline):
                    break
                notified += self.cache.work()
            if self.cache.is_idle:
                self._recheck_acks()
        finally:
            self.schedule()

    # ---- acknowledgments -----------------------------------------------------------------------

    def _recheck_acks(self) -> None:
        """A client that was sent nothing will never ACK, so those that wait for it check again."""
        if self._registry.awaits_acknowledgments:
            self._registry.subscriber_changed(None)

    def endpoint_subscribers(self, service: ServiceName) -> Iterable[EndpointSubscriber]:
        """Returns the clients that receive a service's endpoints."""
        return [
            EndpointSubscriber(each, service)
            for each in self._streams
            if each.subscribes_to(service)
        ]

    def acknowledged(self, stream: XdsStream, results: Collection[BuildResult]) -> None:
        """Handles a client's ACK or NACK of these endpoints."""
        if self._registry.awaits_acknowledgments:
            for service in {name for each in results for name in each.basis.services}:
                self._registry.subscriber_changed(EndpointSubscriber(stream, service))
            if any(each.basis.namespaces for each in results):
                self._registry.subscriber_changed(None)

    def proxies(self, service: ServiceName | None) -> list[Proxy]:
        """Returns the status of all clients, or of those that subscribe to `service`."""
        return [
            proxy_of(stream, service)
            for stream in self._streams
            if stream.client and (service is None or stream.subscribes_to(service))
        ]

    def count_rejecting(self) -> int:
        """Returns the number of clients with a NACK that no later ACK has cleared."""
        return sum(
            any(state.nacks for state in stream.session.states.values()) for stream in self._streams
        )

    def gateway_acks(self) -> list[GatewayAck]:
        """Returns which configuration each connected gateway has acknowledged."""
        acks = []
        for stream in self._streams:
            if self._policies is None or stream.client is None or not stream.client.node.gateway:
                continue
            if stream not in self._outdated and stream.is_configured():
                stream.configured = self._policies_revision
            listeners = stream.session.states[ResourceType.LISTENER]
            routes = stream.session.states[ResourceType.ROUTES]
            rejected = {name: it.text for name, it in (routes.nacks | listeners.nacks).items()}
            active = {name for name, version in listeners.acked.items() if version}
            errors = unserved_listeners(self._policies, stream.client.node, rejected, active)
            acks.append(GatewayAck(stream.name, stream.configured, errors))
        return acks


class _BurstDetector:
    """Detects bursts of new connections."""

    def __init__(self) -> None:
        self._count = 0
        self._last_at = 0.0

    def count(self) -> None:
        """Records a new connection."""
        now = perf_counter()
        self._count = self._count + 1 if now < self._last_at + BURST_GAP_S else 1
        self._last_at = now

    def is_bursting(self, now: float) -> bool:
        """Returns whether a burst is in progress."""
        return self._count >= BURST_CONNECTIONS and now < self._last_at + BURST_GAP_S


class _Outlines:
    """Tracks the few instance properties that clusters, listeners and routes depend on. They rarely
    change.

    Comparing them avoids rebuilding those resources for every endpoint update.
    """

    def __init__(self, registry: RegistryApi) -> None:
        self._registry = registry
        self._cached: dict[ServiceName, list[Outline]] = {}
        """The distinct outlines, oldest first, because the oldest instance decides a conflict."""

    def changed(
        self, deltas: Sequence[Delta], subscribed: Container[ServiceName], *, is_behind: bool
    ) -> set[ServiceName]:
        """Returns the services in `subscribed` whose tracked properties have changed.

        With `is_behind`, the catalog is ahead of the deltas. Resources may have been built from any
        state in between, so a comparison with the catalog proves nothing.
        """
        suspects = set()
        for delta in deltas:
            if delta.name.of not in subscribed:
                self._cached.pop(delta.name.of, None)
            elif _outline(delta.before) != _outline(delta.after):
                suspects.add(delta.name.of)
        if not is_behind:
            return {name for name in suspects if self._differs(name)}
        for name in suspects:
            self._cached.pop(name, None)
        return suspects

    def _differs(self, name: ServiceName) -> bool:
        service = self._registry.service(name)
        before = self._cached.pop(name, None)
        if service is None:
            return True
        instances = sorted(service.instances(), key=INSTANCE_ORDER)
        self._cached[name] = now = [*dict.fromkeys(map(outline_of, instances))]
        return now != before


def _outline(entry: CatalogEntry | None) -> tuple[Outline, int] | None:
    instance = entry.instance if entry else None
    return (outline_of(instance), instance.registered_ms) if instance else None
