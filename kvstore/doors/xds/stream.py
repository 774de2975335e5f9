"""One connected xDS client: handles its requests and sends it the resources that it needs."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from kvstore.doors.grpc.call import Outlet
from kvstore.doors.xds.cache import Item, ResourceCache
from kvstore.doors.xds.delta import DeltaDialogue, DeltaRequest
from kvstore.doors.xds.dialogue import Push
from kvstore.doors.xds.lanes import ABSENT, Refusal
from kvstore.doors.xds.limits import MANY, NAMES_MAX
from kvstore.doors.xds.messages import SECRET, Client, Heard, read_request, response, secrets
from kvstore.doors.xds.needs import Shown
from kvstore.doors.xds.rights import Permits
from kvstore.doors.xds.whole import WholeDialogue
from kvstore.errors import Code, EtcdError
from kvstore.mesh.envoy.askers import Asker, calling_too
from kvstore.mesh.envoy.names import EDGE, INBOUND, PROXY
from kvstore.mesh.envoy.resources import Answer, Reference, ResourceType
from kvstore.mesh.proxies import Proxy, Refused, Taken
from kvstore.model.names import ServiceName

__all__ = ("Follower", "Member", "Stream", "proxy_of")

_LOG = logging.getLogger(__name__)


class _Hidden(NamedTuple):
    """Placeholder for a resource that the client may not read."""

    version: str = ABSENT
    refers_to: tuple[Reference, ...] = ()
    size_bytes: int = 0


_HIDDEN: Final = _Hidden()
_ENDPOINTS: Final = ResourceType.ENDPOINTS
_KINDS: Final = {
    ResourceType.CLUSTER: "cluster",
    ResourceType.ENDPOINTS: "endpoints",
    ResourceType.LISTENER: "listener",
    ResourceType.ROUTES: "routes",
}
"""Human-readable names of the resource types."""
_TOO_MANY: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    f"discovery: too many subscriptions; the maximum is {NAMES_MAX} resources per type",
)


class Member(Protocol):
    """The interface that a stream needs from the xDS server."""

    @property
    def cache(self) -> ResourceCache:
        """The resource cache shared by all clients."""

    @property
    def name(self) -> str:
        """The name of the member."""

    @property
    def revision(self) -> int:
        """The store revision that the resources reflect."""

    def own(self, client: Asker) -> Iterable[Reference]:
        """Returns the listeners that a client receives without naming them."""

    def schedule(self) -> None:
        """Schedules the building of missing resources."""

    def acknowledged(self, stream: Stream, answers: Collection[Answer]) -> None:
        """Handles a client's ACK or NACK of these endpoints."""

    def left(self, stream: Stream, answers: Collection[Answer]) -> None:
        """Handles the disconnection of a client that had these endpoints."""


class Stream:
    """One xDS client and its cache subscriptions."""

    def __init__(
        self, member: Member, permits: Permits, outlet: Outlet, now_ms: int, *, whole: bool
    ) -> None:
        self._member = member
        self._cache = member.cache
        self._outlet = outlet
        self._wake = outlet.wake
        self._whole = whole
        self.permits = permits
        self.peer = outlet.peer
        self.since_ms = now_ms
        self.client: Client | None = None
        """None until the client has sent its node."""
        self.acked = 0
        """The store revision of the last endpoints that the client ACKed."""
        self.configured = 0
        """The last mesh configuration revision for which `is_configured` was true."""
        self.closed = False
        self._is_called = False
        """Whether the client requests inbound configuration."""
        self._items: dict[Reference, Item] = {}
        self._before: dict[Reference, Item] = {}
        """Previous versions of entries, used until the replacements that the client now shares are
        built."""
        self._flown: dict[ResourceType, tuple[int, dict[str, Answer]]] = {}
        """The revision and contents of the last response of each type."""
        self.blamed: dict[Reference, tuple[str, ...]] = {}
        """The mesh resources from which each NACKed xDS resource was generated."""
        self._replies: deque[bytes] = deque()
        kind = WholeDialogue if whole else DeltaDialogue
        self.dialogue: DeltaDialogue | WholeDialogue = kind(self._look, self._own, self._release)

    # ---- requests ------------------------------------------------------------------------------

    def received(self, payload: bytes) -> None:
        """Handles one request. Raises EtcdError."""
        heard = read_request(payload, whole=self._whole)
        if self.client is None:
            if heard.client is None:
                raise EtcdError(Code.INVALID_ARGUMENT, "discovery: the first request has no node")
            self.client = heard.client
            self._is_called = bool(heard.client.asker.inbound or heard.client.asker.gateway)
            self._permit_being()
        request = heard.request
        if request is None:
            self._refuse(heard)
            return
        if len(heard.names) > NAMES_MAX:  # processing every name would block the event loop
            raise _TOO_MANY
        if request.kind is not _ENDPOINTS:
            self._learn(request.kind, heard.names)
        dialogue = self.dialogue
        lane = dialogue.lanes[request.kind]
        flight = lane.flight
        if isinstance(request, DeltaRequest):
            assert isinstance(dialogue, DeltaDialogue)
            refusals = dialogue.ask(request)
        else:
            assert isinstance(dialogue, WholeDialogue)
            refusals = dialogue.ask(request)
        if flight and flight.nonce == request.nonce:
            self._answered(request.kind, refusals)
        if len(lane.named) > NAMES_MAX:
            raise _TOO_MANY
        if dialogue.has_news:
            self._wake()

    def _learn(self, kind: ResourceType, names: Iterable[str]) -> None:
        """Infers more about the client from the names that it requests. Raises EtcdError."""
        if kind is ResourceType.LISTENER and not self._is_called:
            self._is_called = any(name.startswith(INBOUND) for name in names)
            self._permit_being()
        if kind is ResourceType.CLUSTER:
            self._learn_calls(names)

    def _learn_calls(self, clusters: Iterable[str]) -> None:
        """Infers further upstream services of the client from cluster names."""
        client = self.client
        assert client is not None
        asker = calling_too(client.asker, clusters)
        if asker is not client.asker:
            self.client = client._replace(asker=asker)
            self.renew()

    def _permit_being(self) -> None:
        """Raises EtcdError if the client requests inbound configuration that its user may not
        receive."""
        if self._is_called and self.client is not None:
            self.permits.permit_being(self.client.asker)

    def _refuse(self, heard: Heard) -> None:
        """Handles a request for any type other than the four cached ones.

        Secrets are served as file paths, and all other types are reported as absent. No other
        resource waits for these.
        """
        if heard.error:
            text = "proxy cannot load a certificate on its host: %s"
            _LOG.warning(text, heard.error, extra={"proxy": self.name})
        if heard.names and not self._whole:
            revision, member = self._member.revision, self._member.name
            if heard.type_url == SECRET:
                self._replies.extend(secrets(heard.names, revision, member))
            else:
                self._reply(heard.type_url, "0", (), heard.names, revision)
            self._wake()

    def _answered(self, kind: ResourceType, refusals: Sequence[Refusal]) -> None:
        revision, answers = self._flown.pop(kind)
        for each in refusals:
            documents = tuple(map(str, answers[each.name].documents))
            self.blamed[Reference(kind, each.name)] = documents
            _LOG.warning(
                "proxy rejected an xDS update and kept its previous configuration: %s",
                each.text,
                extra={"proxy": self.name, "resource": each.name, "documents": list(documents)},
            )
        if kind is _ENDPOINTS:
            if not refusals:
                self.acked = revision
            self._member.acknowledged(self, answers.values())

    # ---- responses -----------------------------------------------------------------------------

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        """Returns responses to send."""
        size = 0
        taken: list[bytes] = []
        while len(taken) < max_messages and size < max_bytes:
            if not self._replies:
                push = self.dialogue.next()
                if push is None:
                    break
                self._send(push)
            taken.append(self._replies.popleft())
            size += len(taken[-1])
        return taken

    def _send(self, push: Push) -> None:
        items = [self._shown(Reference(push.kind, name)) for name in push.names]
        revision = self._member.revision
        answers = {item.of.name: item.answer for item in items}
        self._flown[push.kind] = revision, answers
        answers.update(dict.fromkeys(push.removed, Answer(None)))
        self._reply(push.kind, push.nonce, items, push.removed, revision)

    def _reply(
        self,
        type_url: str,
        nonce: str,
        items: Iterable[Item],
        removed: Sequence[str],
        revision: int,
    ) -> None:
        self._replies.append(
            response(
                type_url,
                nonce,
                items,
                removed,
                revision=revision,
                member=self._member.name,
                whole=self._whole,
            )
        )

    # ---- resources -----------------------------------------------------------------------------

    def _own(self) -> Iterable[Reference]:
        assert self.client is not None
        return self._member.own(self.client.asker)

    def _look(self, of: Reference) -> Shown | None:
        item = self._shown(of)
        if not item.is_made:
            return None
        permits = self.permits
        return item if permits.permit(item.answer, of.type) else _HIDDEN

    def _shown(self, of: Reference) -> Item:
        item = self._before.get(of) if self._before else None
        if item is None:
            item = self._items.get(of)
        if item is None:
            item = self._items[of] = self._hold(of)
        return item

    def _hold(self, of: Reference) -> Item:
        assert self.client is not None
        asker = self.client.asker
        if of.name.startswith((PROXY, EDGE)) and not self.permits.is_free:
            asker = replace(asker, may_read=self.permits.reader)
        item = self._cache.hold(of, self._cache.shared(of, asker), self)
        self._member.schedule()
        return item

    def _release(self, dropped: Iterable[Reference]) -> None:
        for of in dropped:
            self._before.pop(of, None)
            item = self._items.pop(of, None)
            if item is not None:
                self._cache.release(item, self)

    def told(self, item: Item) -> None:
        """Handles a cache entry that was built or has a new version."""
        if item.of.type is _ENDPOINTS and not self._before and self._tell_endpoints(item):
            return
        self._before.pop(item.of, None)
        self.dialogue.show(item.of)
        self._wake()

    def _tell_endpoints(self, item: Item) -> bool:
        """Fast path: sends an endpoint update immediately if nothing is pending. Returns whether it
        did."""
        if self._replies or not self.permits.permit(item.answer, _ENDPOINTS):
            return False
        name = item.of.name
        nonce = self.dialogue.show_endpoints(name, item.version)
        if not nonce:
            return False
        member = self._member
        revision = member.revision
        self._flown[_ENDPOINTS] = revision, {name: item.answer}
        reply = response(
            _ENDPOINTS, nonce, (item,), revision=revision, member=member.name, whole=self._whole
        )
        if not self._outlet.offer(reply):
            self._replies.append(reply)
            self._wake()
        return True

    def renew(self, only: Collection[Reference] | None = None) -> None:
        """Resubscribes after a configuration change that may have altered resource sharing.

        Unless `only` lists the affected resources, the client's listeners are also recomputed.
        """
        if self.client is None:
            return
        for of in list(self._items) if only is None else only:
            item = self._items.get(of)
            if item is None:
                continue
            new = self._hold(of)
            if new is not item:
                self._items[of] = new
                if new.is_made:
                    self.told(new)
                elif item.is_made:
                    self._before[of] = item.copy()
                self._cache.release(item, self)
        if only is None:
            self.dialogue.show_own()
            self._wake()

    def check_again(self) -> None:
        """Re-authorizes the client after a change to users or roles."""
        try:
            differs = self.permits.check_again()
            if differs:
                self._permit_being()
        except EtcdError as error:
            self._outlet.finish(error)
            return
        if differs:
            self.renew()
            for of in list(self._items):
                self.dialogue.show(of)
            self._wake()

    def close(self) -> None:
        """Releases all subscriptions after the client has disconnected."""
        self.closed = True
        items = (*self._items.values(), *self._before.values())
        answers = [each.answer for each in items if each.of.type is ResourceType.ENDPOINTS]
        self._release([*self._items])
        self._member.left(self, answers)

    # ---- status --------------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """The client's self-reported name."""
        return self.client.asker.name if self.client else ""

    def is_configured(self) -> bool:
        """Returns whether the client has ACKed or NACKed the current version of its own listeners
        and their route tables."""
        references = list(self._own())
        tables = self.dialogue.lanes[ResourceType.ROUTES]
        while references:
            of = references.pop()
            item, lane = self._items.get(of), self.dialogue.lanes[of.type]
            if item is None or not self._cache.is_current(item):
                return False
            rejected = lane.refused.get(of.name)
            if rejected and rejected.version == item.version:
                continue
            if lane.acked.get(of.name, ABSENT) != item.version:
                return False
            # Envoy never requests the table of a filter chain that an older one displaces.
            references += (
                it for it in item.refers_to if it.type is tables.kind and it.name in tables.named
            )
        return True

    def items_about(self, service: ServiceName) -> Iterator[Item]:
        """Returns the client's entries that depend on a service's instances."""
        if len(self._items) > MANY:
            return self._own_of(self._cache.about(service), service)
        # Scan the client's own entries, because the cache may hold many more for other clients.
        own = [each for each in self._items.values() if each.answer.basis.has(service)]
        return self._own_of(own, service)

    def _own_of(self, items: Iterable[Item], service: ServiceName) -> Iterator[Item]:
        for item in items:
            if self._items.get(item.of) is item:
                yield item
        for of, before in self._before.items():
            # The client uses the old entry until the new one is built.
            if before.answer.basis.has(service):
                yield self._items[of]

    def follows(self, service: ServiceName) -> bool:
        """Returns whether the client receives a service's endpoints."""
        return any(self._endpoints_of(service))

    def has_taken(self, service: ServiceName) -> bool:
        """Returns whether the client has ACKed a service's latest endpoints."""
        lane = self.dialogue.lanes[ResourceType.ENDPOINTS]
        return all(
            not item.is_stale and lane.acked.get(item.of.name) == item.version
            for item in self._endpoints_of(service)
        )

    def _endpoints_of(self, service: ServiceName) -> Iterator[Item]:
        lane = self.dialogue.lanes[ResourceType.ENDPOINTS]
        return (
            item
            for item in self._own_of(self._cache.telling(service), service)
            if item.of.type is lane.kind
            and item.of.name in lane.named
            and self.permits.permit(item.answer, lane.kind)
        )


class Follower(NamedTuple):
    """Adapts a client to the subscriber interface of `kvstore.registry.subscribers` for one
    service."""

    stream: Stream
    service: ServiceName

    @property
    def id(self) -> str:
        """The client's name."""
        return self.stream.name

    @property
    def acked(self) -> int:
        """The last revision that the client acknowledged."""
        return self.stream.acked

    @property
    def closed(self) -> bool:
        """Whether the client has disconnected."""
        return self.stream.closed

    def has_acked(self, revision: int) -> bool:
        """Returns whether the client has ACKed the service's latest endpoints, which are at least
        as new as `revision`."""
        del revision
        return self.stream.has_taken(self.service)


# ---- status reports -----------------------------------------------------------------------------


def proxy_of(stream: Stream, service: ServiceName | None) -> Proxy:
    """Returns a client's status report. If `service` is given, it includes the resources that
    depend on that service."""
    user = stream.permits.user
    return Proxy(
        name=stream.name,
        agent=stream.client.agent if stream.client else "",
        peer=stream.peer,
        user=user.user if user else "",
        since_ms=stream.since_ms,
        revision=stream.acked,
        taken=tuple(_taken(stream, service)) if service else (),
        refused=tuple(_refused(stream)),
        hidden=tuple(stream.permits.hidden),
    )


def _taken(stream: Stream, service: ServiceName) -> Iterator[Taken]:
    for item in stream.items_about(service):
        kind, name = item.of
        lane = stream.dialogue.lanes[kind]
        if stream.dialogue.wants(lane, name):
            version = lane.acked.get(name, ABSENT)
            is_newest = version == item.version and not item.is_stale
            yield Taken(_KINDS[kind], name, version, is_newest)


def _refused(stream: Stream) -> Iterator[Refused]:
    for lane in stream.dialogue.lanes.values():
        for each in lane.refused.values():
            documents = stream.blamed.get(Reference(lane.kind, each.name), ())
            yield Refused(_KINDS[lane.kind], each.name, each.text, documents)
