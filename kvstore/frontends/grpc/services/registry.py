"""The Registry service, kvstore.registry.v1."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from kvstore.base.extension import instance_rules
from kvstore.base.memory import CLIENT
from kvstore.base.result_meter import reserve_for_task
from kvstore.base.tasks import TaskSet
from kvstore.errors import USER_EMPTY, EtcdError, detach
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.call import Call, MethodTable
from kvstore.frontends.grpc.delayed_calls import await_handler
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.frontends.grpc.service import GrpcService, RpcHandler, rpc
from kvstore.frontends.grpc.services import registry_messages as messages
from kvstore.frontends.grpc.services.registry_heartbeats import (
    HeartbeatSession,
    handle_heartbeat,
    slice_of,
)
from kvstore.frontends.grpc.services.registry_permissions import (
    REQUIRED_PERMISSIONS,
    visible_in_history,
    visible_in_scope,
    visible_namespaces,
)
from kvstore.model.checks.addresses import BadAddressError, split_address
from kvstore.model.instances import ValidationError, decode, encode_stored
from kvstore.model.names import (
    DEFAULT_NAMESPACE,
    InstanceName,
    ServiceName,
    check_instance_id,
    check_label,
    check_service,
    instance_key,
)
from kvstore.pb import registry_pb2 as pb
from kvstore.registry import limits
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.cached_lookups import CachedLookups
from kvstore.registry.errors import invalid
from kvstore.registry.health.secrets import decrypt_checks, encrypt_checks
from kvstore.registry.history import History
from kvstore.registry.lookups import LookupResult
from kvstore.registry.ownership import TOKEN_CHARS_MAX, Owner
from kvstore.registry.response_cache import ANY_SERVICE, CacheSection, within_account
from kvstore.registry.service import RegistryService
from kvstore.registry.visibility import GrantHistory, ServiceFilter, service_filter
from kvstore.registry.watch.feeds import ALL_NAMESPACES, Batch, Progress
from kvstore.store.member.users import Principal, UserPermissions

_HISTORY_LIMIT = 100
_HISTORY_LIMIT_MAX = 10_000


class RegistryGrpcService(GrpcService):
    """Implements kvstore.registry.v1.Registry."""

    path = "/kvstore.registry.v1.Registry/"
    error_prefix = "registry"
    small_requests = ("RegisterRequest", "GetInstancesRequest", "ExplainRequest")

    def __init__(self, registry: RegistryService, interceptors: Interceptors) -> None:
        super().__init__(registry.member, interceptors)
        self._registry = registry
        self._lookups = CachedLookups(registry, "grpc", _serialize_lookup)
        self._service_lists: CacheSection[bytes] = registry.catalog.responses.section("grpc")
        self._heartbeat_retries = TaskSet()
        self._grants = GrantHistory(self._member.users.state, self._member.revision)
        interceptors.authenticator.subscribers.append(self._on_auth_change)

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods. Learners serve only the read-only ones."""
        super().register(table)
        self._interceptors.unary(table, self.path + "Heartbeat", self.heartbeat)
        self._interceptors.session(
            table,
            self.path + "HeartbeatStream",
            lambda writer: HeartbeatSession(
                self._registry, self.header, writer, self._interceptors, self._authorize_heartbeat
            ),
        )

    def _add(
        self, table: MethodTable, name: str, handler: RpcHandler, *, learner: bool = False
    ) -> None:
        """Registers a handler, wrapped to record the principal and check permissions on the keys
        involved.

        Read permission is checked again after the handler returns, because the result may be newer
        than the call and this member may only just have learned that authentication is enabled.
        Writes are checked again at apply time.
        """
        users, required = self._member.users, REQUIRED_PERMISSIONS.get(name)
        permit = users.permit_writing if required and required.writes else users.permit_range

        async def authorized(request: Any, call: Call) -> Any:
            CLIENT.set(call.peer)
            if users.state.enabled:
                PRINCIPAL.set(call.principal)
                if required:
                    permit(call.principal, *required.key_range(request))
            result = await handler(request, call)
            if required and not required.writes and users.state.enabled:
                permit(call.principal, *required.key_range(request))
            return result

        super()._add(table, name, authorized, learner=learner)

    async def _read_visible[T](
        self,
        call: Call,
        filter_of: Callable[[UserPermissions | None], ServiceFilter | None],
        read: Callable[[ServiceFilter | None], Awaitable[T]],
    ) -> T:
        """Reads what the caller may see. Reads again if that has changed in the meantime."""
        users = self._member.users
        visible = filter_of(users.permissions(call.principal))
        while True:
            result = await read(visible)
            before, visible = visible, filter_of(users.permissions(call.principal))
            if visible == before:
                return result

    def header(self, revision: int = 0) -> Any:
        """Returns a response header. Revision 0 means the current revision."""
        registry = self._registry
        return pb.Header(
            cluster_id=registry.member.cluster.id,
            member_id=registry.member.member_id,
            revision=revision or registry.catalog.revision,
            no_leader=not registry.has_leader,
        )

    # ---- instances -------------------------------------------------------------------------

    @rpc("Register")
    async def register_instance(self, request: pb.RegisterRequest, _call: Call) -> bytes:
        """Registers an instance."""
        if not request.HasField("instance"):
            raise ValidationError("the request has no instance")
        instance = messages.instance_of(request.instance)
        persistent, owner = request.instance.lasting, _owner(request)
        portless = any(rules.is_portless for rules in instance_rules(instance.extra))
        if revision := request.instance.mod_revision:
            done = await self._registry.register_copy(
                instance, revision, persistent=persistent, portless=portless, owner=owner
            )
        else:
            done = await self._registry.register(
                instance, persistent=persistent, portless=portless, owner=owner
            )
        # The encoded instance is cached and reused for watchers and later responses.
        body = pb.RegisterResponse(header=self.header(), created=done.created)
        return serialize(body) + messages.encoded_instances(2, (done.entry,))

    @rpc("ConvertChecks")
    async def convert_checks(
        self, request: pb.ConvertChecksRequest, call: Call
    ) -> pb.ConvertChecksResponse:
        """Converts the secrets of checks for a writer, which could also redirect the checks."""
        name, users = messages.instance_name(request.name), self._member.users
        await self._member.linearize()
        users.permit_writing(call.principal, instance_key(name))
        stored = decode(request.value, name)
        if request.decrypt:
            converted = decrypt_checks(stored, users.state.check_key)
        else:
            converted = encrypt_checks(stored, await users.check_key())
        return pb.ConvertChecksResponse(value=encode_stored(converted))

    async def _authorize_heartbeat(self, request: Any, principal: Principal | None) -> None:
        """Raises unless the user currently has write permission on every instance in a
        heartbeat."""
        registry = self._registry
        count = len(request.leases) + len(request.instances)
        for start in range(0, max(count, 1), limits.HEARTBEAT_CHUNK):
            leases, named = slice_of(request, start)
            with registry.keeping_alive(leases, named, principal):
                await registry.member.linearize()
            entries = [registry.catalog.on_lease(lease) for lease in leases]
            names = [entry.name for entry in entries if entry is not None]
            for name in (*names, *named):
                registry.member.users.permit_writing(principal, instance_key(name))
        await self._interceptors.require_valid_user(principal)

    def heartbeat(self, call: Call) -> Coroutine[Any, Any, bytes] | None:
        """Renews instances. Responds by callback, because there can be thousands of heartbeats per
        second."""
        request = validation.parse(pb.HeartbeatRequest, call.payload)
        if self._interceptors.authenticator.auth.enabled:
            return self._checked_heartbeat(call, request)
        self._beat(call, request, permitted=False)
        return None

    async def _checked_heartbeat(self, call: Call, request: Any) -> bytes:
        await self._authorize_heartbeat(request, call.principal)
        return await await_handler(lambda inner: self._beat(inner, request, permitted=True), call)

    async def _retry_heartbeat(self, call: Call, request: Any) -> None:
        """Handles the leader's denial of a heartbeat whose permissions this member has not checked,
        because it has not learned yet that authentication is enabled."""
        users = self._member.users
        await users.try_catch_up()
        if not users.state.enabled:
            call.fail(USER_EMPTY)
            return
        try:
            call.principal = call.principal or await self._interceptors.authenticator.wait(call)
            call.reply(await self._checked_heartbeat(call, request))
        except EtcdError as error:
            detach(error)
            call.fail(error)

    def _beat(self, call: Call, request: Any, *, permitted: bool) -> None:

        def done(result: bytes, error: EtcdError | None) -> None:
            if error is None:
                call.reply(result)
            elif error == USER_EMPTY and not permitted:
                self._heartbeat_retries.spawn(self._retry_heartbeat(call, request))
            else:
                call.fail(error)

        handle_heartbeat(self._registry, request, self.header, done, permitted)

    @rpc("Deregister")
    async def deregister(self, request: pb.DeregisterRequest, _call: Call) -> pb.DeregisterResponse:
        """Deregisters an instance."""
        name = _instance(request.name)
        done = await self._registry.deregister(
            name, request.reason, wait_s=request.wait.timeout_ms / 1000, owner=_owner(request)
        )
        return pb.DeregisterResponse(
            header=self.header(),
            existed=done.last is not None,
            superseded=done.superseded,
            last=None if done.last is None else messages.instance_message(done.last),
            acknowledged=messages.acknowledged_message(done.acknowledged),
        )

    @rpc("SetStatus")
    async def set_status(self, request: pb.SetStatusRequest, _call: Call) -> pb.SetStatusResponse:
        """Sets an instance's reported status, override or check result."""
        name = _instance(request.name)
        registry = self._registry
        owner = _owner(request)
        match request.WhichOneof("what"):
            case "override" | "release" if owner is not None:
                raise ValidationError("owner cannot be combined with override or release; omit it")
            case "reported":
                status = messages.status_of(request.reported, "reported")
                entry = await registry.report(name, status, request.reason, owner=owner)
            case "override":
                status = messages.status_of(request.override, "override")
                entry = await registry.override(name, status, request.reason)
            case "release" if request.release:
                entry = await registry.override(name, None, request.reason)
            case "check":
                status = messages.status_of(request.check.status, "check")
                result = messages.result_of(request.check)
                entry = await registry.check_result(
                    name, status, result, request.reason, owner=owner
                )
            case _:
                raise ValidationError(
                    "no status change given; set one of reported, override, check or release=true"
                )
        return pb.SetStatusResponse(header=self.header(), instance=messages.instance_message(entry))

    @rpc("Drain")
    async def drain(self, request: pb.DrainRequest, _call: Call) -> bytes:
        """Drains an instance or a whole service, or undoes a drain."""
        name = messages.instance_name(request.name)
        if name.id:
            _instance(request.name)
        done = await self._registry.drain(
            _service(request.name),
            name.id,
            request.reason,
            undo=request.undo,
            wait_s=request.wait.timeout_ms / 1000,
        )
        body = pb.DrainResponse(
            header=self.header(), acknowledged=messages.acknowledged_message(done.acknowledged)
        )
        return serialize(body) + await messages.encode_entries(done.entries)

    # ---- queries ---------------------------------------------------------------------------

    @rpc("GetInstances", learner=True)
    async def get_instances(self, request: pb.GetInstancesRequest, call: Call) -> bytes:
        """Returns the selected instances of a service."""
        found = await self._lookups.get(
            messages.service_name(request.service),
            messages.selection_of(request.selection),
            linearizable=request.linearizable,
        )
        await reserve_for_task(len(found.data), call.peer)
        return serialize(pb.GetInstancesResponse(header=self.header(found.revision))) + found.data

    @rpc("ListServices", learner=True)
    async def list_services(self, request: pb.ListServicesRequest, call: Call) -> bytes:
        """Returns a summary of each service that the caller may read."""
        filter_of = partial(service_filter, namespace=request.namespace, prefix=request.prefix)
        return await self._read_visible(call, filter_of, partial(self._services, request, call))

    async def _services(
        self, request: pb.ListServicesRequest, call: Call, visible: ServiceFilter | None
    ) -> bytes:
        registry, namespace, prefix = self._registry, request.namespace, request.prefix
        await registry.require_known_namespace(namespace or DEFAULT_NAMESPACE)
        header = self.header()  # the summaries are captured before anything yields

        async def build() -> tuple[bytes, int]:
            summaries = await registry.services(namespace, prefix, visible)
            data = await messages.in_slices(messages.encoded_summaries, summaries)
            return data, len(data)

        key = namespace, prefix, None if visible is None else visible.ranges
        services = await self._service_lists.load(key, (ANY_SERVICE,), build)
        await reserve_for_task(len(services), call.peer)
        invalid_keys = registry.invalid_keys(namespace)
        readable_keys = registry.member.users.readable(call.principal, invalid_keys)
        invalid = messages.invalid_entry_messages({key: invalid_keys[key] for key in readable_keys})
        return serialize(pb.ListServicesResponse(header=header, strays=invalid)) + services

    @rpc("Explain", learner=True)
    async def explain(self, request: pb.ExplainRequest, _call: Call) -> pb.ExplainResponse:
        """Explains why an instance is or is not routable."""
        explanation = await self._registry.explain(
            _instance(request.name), messages.selection_of(request.selection)
        )
        entry = explanation.entry
        return pb.ExplainResponse(
            header=self.header(),
            instance=None if entry is None else messages.instance_message(entry),
            routable=explanation.routable,
            findings=[
                pb.RuleResult(rule=each.rule, passes=each.passes, text=each.text)
                for each in explanation.findings
            ],
            recent=[messages.past_event(event) for event in explanation.recent],
            verdict=explanation.verdict,
        )

    @rpc("History", learner=True)
    async def history(self, request: pb.HistoryRequest, call: Call) -> pb.HistoryResponse:
        """Returns past events, or the instances at a past time or revision."""
        filter_of = partial(visible_in_history, message=request.name)
        return await self._read_visible(call, filter_of, partial(self._history, request))

    async def _history(
        self, request: pb.HistoryRequest, visible: ServiceFilter | None
    ) -> pb.HistoryResponse:
        history = self._registry.history
        response = pb.HistoryResponse(header=self.header())
        oldest = await history.oldest()
        if oldest is not None:
            response.oldest_revision, response.oldest_ms = oldest
        if request.WhichOneof("at") is None:
            await _add_events(history, request, response, visible)
        else:
            await _add_state(history, request, response)
        return response

    # ---- watching --------------------------------------------------------------------------

    def _on_auth_change(self) -> None:
        """Makes idle watches of several services check which of them they may read now."""
        if self._grants.record(self._member.users.state, self._member.revision):
            for feed in self._registry.watching.feeds():
                if not isinstance(feed.scope, ServiceName):
                    for subscriber in feed.subscribers:
                        subscriber.request_progress()

    @rpc("Watch", learner=True)
    async def watch(self, request: pb.WatchRequest, call: Call) -> AsyncIterator[bytes]:
        """Streams the current state and then every change, until the client disconnects.

        When the caller may read other services than before, the stream moves to the feed of those
        services, and continues with a snapshot.
        """
        registry = self._registry
        users = registry.member.users
        try:
            scope = messages.scope_of(request.service)
            visible = visible_in_scope(users.permissions(call.principal), scope)
            if isinstance(scope, ServiceName):
                check_label(scope.service, "service")
            if len(request.subscriber_id) > limits.SUBSCRIBER_ID_CHARS_MAX:
                raise ValidationError(
                    f"the subscriber ID has {len(request.subscriber_id)} characters; the maximum "
                    f"is {limits.SUBSCRIBER_ID_CHARS_MAX}"
                )
            if request.after_revision < 0:
                raise ValidationError("after_revision must not be negative")
            selection = messages.selection_of(request.selection)
            namespace = scope.namespace if isinstance(scope, ServiceName) else scope
            if namespace != ALL_NAMESPACES:
                await registry.require_known_namespace(namespace)
        except ValidationError as error:
            raise invalid(str(error)) from None
        subscribe = partial(
            registry.watching.subscribe, scope, selection, id_=request.subscriber_id
        )
        sent_revision: int = request.after_revision
        is_outdated = not isinstance(scope, ServiceName) and self._grants.has_changed_since(
            sent_revision
        )
        subscriber = await subscribe(
            after_revision=sent_revision, visible=visible, permissions_changed=is_outdated
        )
        checked = None
        try:
            while True:
                update = await subscriber.next()
                if checked is not users.state:
                    checked = users.state
                    permissions = (
                        checked.watch_permissions(call.principal) if checked.enabled else None
                    )
                    visible = visible_in_scope(permissions, scope)
                    if visible != subscriber.feed.visible:
                        subscriber.close()
                        subscriber = await subscribe(
                            after_revision=sent_revision,
                            visible=visible,
                            permissions_changed=sent_revision > 0,
                        )
                        continue
                sent_revision = update.revision
                if isinstance(update, Progress):
                    yield self._progress(update)
                    continue
                if update.encoded is None:
                    async with update.encoding:
                        update.encoded = update.encoded or await self._batch(
                            update, visible is not None
                        )
                yield update.encoded
                del update  # an idle stream must not retain its snapshot
        finally:
            subscriber.close()

    async def _batch(self, batch: Batch, is_filtered: bool) -> bytes:
        size = sum([len(entry.value) for entry in batch.entries])
        return await within_account(lambda: self._encode_batch(batch, is_filtered), size)

    async def _encode_batch(self, batch: Batch, is_filtered: bool) -> bytes:
        response = pb.WatchResponse(
            header=self.header(batch.revision),
            is_snapshot=batch.is_snapshot,
            revision=batch.revision,
            guard=messages.self_preservation_message(batch.self_preservation),
            has_unknown_removals=batch.unselected is not None,
            is_filtered=is_filtered and batch.is_snapshot,
        )
        events = await messages.in_slices(
            lambda some: b"".join(messages.event_field(4, event) for event in some), batch.events
        )
        unselected = await messages.in_slices(messages.unselected_field, batch.unselected or ())
        snapshot = await messages.encode_entries(batch.entries, 3)
        return serialize(response) + snapshot + events + unselected

    def _progress(self, progress: Progress) -> bytes:
        return serialize(
            pb.WatchResponse(
                header=self.header(progress.revision),
                is_progress=True,
                revision=progress.revision,
                guard=messages.self_preservation_message(progress.self_preservation),
            )
        )

    @rpc("Ack", learner=True)
    async def ack(self, request: pb.AckRequest, call: Call) -> pb.AckResponse:
        """Records that a subscriber has processed a revision."""
        scope = messages.scope_of(request.service)
        visible = visible_in_scope(self._member.users.permissions(call.principal), scope)
        if not request.subscriber_id:
            raise ValidationError("subscriber_id is required")
        known = self._registry.subscribers.ack(
            request.subscriber_id, scope, request.revision, visible
        )
        return pb.AckResponse(header=self.header(), known=known)

    # ---- self-preservation, settings, namespaces -------------------------------------------

    @rpc("EndGuard")
    async def end_self_preservation(
        self, request: pb.EndGuardRequest, _call: Call
    ) -> pb.EndGuardResponse:
        """Ends self-preservation for a service."""
        service = messages.service_name(request.service)
        held = await self._registry.end_self_preservation(service, confirm=request.confirm)
        return pb.EndGuardResponse(header=self.header(), held=held)

    @rpc("SetSettings")
    async def set_settings(
        self, request: pb.SetSettingsRequest, _call: Call
    ) -> pb.SetSettingsResponse:
        await self._registry.set_settings(
            messages.service_name(request.service),
            messages.self_preservation_settings(request.settings),
        )
        return pb.SetSettingsResponse(header=self.header())

    @rpc("GetSettings", learner=True)
    async def get_settings(
        self, request: pb.GetSettingsRequest, _call: Call
    ) -> pb.GetSettingsResponse:
        service = _service(request.service)
        catalog = self._registry.catalog
        await self._registry.require_known_namespace(service.namespace)
        return pb.GetSettingsResponse(
            header=self.header(),
            settings=messages.settings_message(catalog.settings(service)),
            stored=catalog.has_settings(service),
        )

    @rpc("CreateNamespace")
    async def create_namespace(
        self, request: pb.CreateNamespaceRequest, _call: Call
    ) -> pb.CreateNamespaceResponse:
        created = await self._registry.create_namespace(request.namespace)
        return pb.CreateNamespaceResponse(header=self.header(), created=created)

    @rpc("DeleteNamespace")
    async def delete_namespace(
        self, request: pb.DeleteNamespaceRequest, _call: Call
    ) -> pb.DeleteNamespaceResponse:
        existed = await self._registry.delete_namespace(request.namespace)
        return pb.DeleteNamespaceResponse(header=self.header(), existed=existed)

    @rpc("ListNamespaces", learner=True)
    async def list_namespaces(
        self, _request: pb.ListNamespacesRequest, call: Call
    ) -> pb.ListNamespacesResponse:
        await self._registry.catalog.wait_ready()
        permissions = self._member.users.permissions(call.principal)
        namespaces = visible_namespaces(permissions, self._registry.catalog.namespaces)
        return pb.ListNamespacesResponse(header=self.header(), namespaces=namespaces)


async def _serialize_lookup(result: LookupResult) -> bytes:
    """Returns a GetInstancesResponse without its header."""
    body = pb.GetInstancesResponse(
        service_revision=result.service_revision,
        guard=messages.self_preservation_message(result.self_preservation),
        strays=messages.invalid_entry_messages(result.invalid_keys),
        fell_back=result.fell_back,
    )
    return serialize(body) + await messages.encode_entries(result.entries, 2, result.standby)


def _service(message: Any) -> ServiceName:
    """Returns the validated service name in a request. Raises ValidationError."""
    name = messages.service_name(message)
    check_service(*name)
    return name


def _instance(message: Any) -> InstanceName:
    """Returns the validated instance name in a request. Raises ValidationError."""
    service = _service(message)
    return InstanceName(*service, check_instance_id(message.id))


def _owner(request: Any) -> Owner | None:
    """Returns the request's owner, or None if the request names only an ID. Raises
    ValidationError."""
    if not request.HasField("owner"):
        return None
    owner = request.owner
    if not 0 < len(owner.token) <= TOKEN_CHARS_MAX:
        raise ValidationError(
            f"the owner token has {len(owner.token)} characters; 1 to {TOKEN_CHARS_MAX} are allowed"
        )
    try:
        address, _ = split_address(owner.address, {})
    except BadAddressError as error:
        raise ValidationError(str(error)) from None
    return Owner(owner.token, address, owner.port, owner.lease)


def _history_scope(message: Any) -> InstanceName | ServiceName | str | None:
    """Returns the scope of a history query: an instance, a service, a namespace, or None for
    everything."""
    if message.id:
        return _instance(message)
    if message.service:
        return _service(message)
    if message.namespace in ("", ALL_NAMESPACES):
        return None
    return check_label(message.namespace, "namespace")


async def _add_events(
    history: History, request: Any, response: Any, visible: ServiceFilter | None
) -> None:
    if request.limit > _HISTORY_LIMIT_MAX:
        raise ValidationError(f"limit {request.limit} exceeds the maximum of {_HISTORY_LIMIT_MAX}")
    events = await history.since(
        _history_scope(request.name),
        revision=max(request.from_revision, 0),
        until=request.until_revision or None,
        limit=request.limit or _HISTORY_LIMIT,
        newest_first=request.newest_first,
        visible=visible,
    )
    for event in events:
        response.events.add(time_ms=event.time_ms, event=messages.past_event(event))


async def _add_state(history: History, request: Any, response: Any) -> None:
    service = _service(request.name)
    if request.WhichOneof("at") == "time_ms":
        past = await history.at(service, time_ms=request.time_ms)
    else:
        past = await history.at(service, revision=request.revision)
    response.as_of_revision, response.as_of_ms = past.revision, past.time_ms
    for past_instance in past.instances:
        if request.name.id not in ("", past_instance.name.id):
            continue
        if past_instance.instance is None:
            response.unknown.add(**past_instance.name._asdict())
        else:
            message = response.instances.add(lease=past_instance.instance.lease)
            messages.fill_instance(message, past_instance.instance)
