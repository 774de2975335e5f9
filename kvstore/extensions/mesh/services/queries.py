"""The Get, Lint and Explain RPCs of the Mesh service."""

from __future__ import annotations

import difflib
import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from kvstore.api.access import AccessApi
from kvstore.api.registry import RegistryApi
from kvstore.base.fair_threads import FairExecutor
from kvstore.base.timestamps import format_second
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.config_cache import ConfigSnapshot
from kvstore.extensions.mesh.envoy.names import INBOUND
from kvstore.extensions.mesh.explain import ExplainFinding, Explanation, explain
from kvstore.extensions.mesh.explain.descriptions import describe_subject
from kvstore.extensions.mesh.gateway_api.schema import SCHEMA
from kvstore.extensions.mesh.gateway_reports import running_gateways
from kvstore.extensions.mesh.lint import ClientType, LintWarning, check, unsupported
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.manifests.apply_plan import LoadResult, load
from kvstore.extensions.mesh.manifests.kinds import kind_of
from kvstore.extensions.mesh.manifests.parser import Problem
from kvstore.extensions.mesh.names import ResourceName, Scope, resource_key
from kvstore.extensions.mesh.policy.declared_hosts import declared_hosts
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import service_view
from kvstore.extensions.mesh.proxies import GatewayAcks, Proxy
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE
from kvstore.extensions.mesh.resources.model import AnyResource, Kind, group_by_key
from kvstore.extensions.mesh.services import messages
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.kind_permissions import without_denied
from kvstore.extensions.mesh.services.permissions import (
    MeshState,
    UserView,
    keys_of_service,
    permit_listing,
    permit_reading,
    resource_not_found,
    view_of,
)
from kvstore.extensions.mesh.services.proxy_status import ProxyCollector, may_see_proxy
from kvstore.extensions.mesh.services.redaction import (
    explanation_for,
    manifest_warnings,
    warnings_for,
)
from kvstore.extensions.mesh.status.context import StatusContext
from kvstore.extensions.mesh.status.reporter import StatusReporter
from kvstore.frontends.grpc.call import Call
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.instances import is_routable
from kvstore.model.names import MESH_PREFIX, ValidationError, check_label
from kvstore.pb import mesh_pb2 as pb
from kvstore.registry.authorization import may_read
from kvstore.registry.visibility import may_read_any_service
from kvstore.store.member.indexes.key_change import StoredKey
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import Principal


class MeshQueries:
    """Serves queries from this member's local state, even without a quorum."""

    def __init__(
        self,
        access: AccessApi,
        registry: RegistryApi,
        config: MeshConfigSource,
        proxies: ProxyCollector,
        threads: FairExecutor,
    ) -> None:
        self._access = access
        self._registry = registry
        self._config = config
        self._proxies = proxies
        self._threads = threads
        self._status = MeshStatus(access, registry, proxies, threads)

    # ---- get -----------------------------------------------------------------------------------

    async def get(self, request: pb.GetRequest, call: Call) -> pb.GetResponse:
        """Returns the readable resources that match the request."""
        kind = kind_of(request.kind) if request.kind else None
        if request.name and kind is None:
            raise ValidationError(
                f"missing resource kind for {request.name!r:.100}; for example: vs "
                f"{request.name:.100}"
            )
        namespace = request.namespace and check_label(request.namespace, "namespace")
        snapshot = await self._config.snapshot()
        if kind and namespace and request.name:
            key = resource_key(kind, ResourceName(namespace, request.name))
            self._access.permit_read(call.principal, key)
        by_key = dict(self._registry.table(MESH_PREFIX).by_key)
        stored = {key: by_key[key] for key in self._access.readable(call.principal, by_key)}
        filters = kind or "", namespace, request.name
        resources = await self._threads.run(
            lambda: list(_matching_resources(stored, snapshot, filters))
        )
        if request.name and not resources:
            assert kind
            key = resource_key(kind, ResourceName(namespace or DEFAULT_NAMESPACE, request.name))
            title = "" if namespace else f"{kind} {request.name} in any namespace"
            raise resource_not_found(self._access, call.principal, self._registry, key, title)
        if not resources:
            permit_listing(self._access, call.principal, kind, namespace)
        if request.with_status:
            await self._status.add(resources, snapshot, by_key, call.principal)
        response = pb.GetResponse(revision=self._registry.revision, documents=resources)
        if request.hosts_for:
            callers = check_label(request.hosts_for, "namespace")
            permissions = self._access.permissions(call.principal)
            if permissions is None or may_read_any_service(permissions, callers):
                find = partial(_declared_hosts, snapshot.policies, callers, permissions)
                response.declared.CopyFrom(await self._threads.run(find))
        return response

    # ---- lint ----------------------------------------------------------------------------------

    async def lint(self, request: pb.LintRequest, call: Call) -> pb.LintResponse:
        """Checks the given manifests, or the stored resources if there are none."""
        if request.files:
            scope = Scope(messages.namespace_of(request.namespace), self._config.domain)
            files = messages.files_of(request.files)
            loaded = await self._threads.run(partial(load, files, scope))
            permissions = self._access.permissions(call.principal)
            loaded = without_denied(loaded, permissions, {}, writes=False)
            for each in loaded.resources:
                self._access.permit_read(call.principal, each.resource.key)
            find = partial(_lint_files, loaded)
        else:
            namespace = request.namespace and check_label(request.namespace, "namespace")
            find = partial(_lint_stored, namespace)
        view = await view_of(self._registry, self._config, self._access, call.principal)
        checked_count, problems = await self._threads.run(lambda: find(view))
        if not (checked_count or request.files):
            permit_listing(self._access, call.principal, None, request.namespace)
        connected = await self._proxies.collect()
        return pb.LintResponse(
            problems=problems,
            documents=checked_count,
            unread=view.unread,
            connected=sorted({_target_of(each) for each in connected.proxies}),
            knows_connected=True,
        )

    # ---- explain -------------------------------------------------------------------------------

    async def explain(self, request: pb.ExplainRequest, call: Call) -> pb.ExplainResponse:
        """Explains which configuration applies to a caller's requests to a service."""
        namespace = messages.namespace_of(request.namespace)
        concrete = messages.concrete_request(request, time.time())
        view = await view_of(self._registry, self._config, self._access, call.principal)
        connected = await self._proxies.collect()
        sidecars = {each.name for each in connected.proxies}

        def explain_in(state: MeshState) -> Explanation:
            push = state.push_context()
            return explain(push, request.service, namespace, request.caller, sidecars, concrete)

        explanation = await self._threads.run(partial(explanation_for, view, explain_in))
        if explanation.service:
            permit_reading(self._access, call.principal, keys_of_service(explanation.service))
        if not explanation.is_known:
            raise _unknown_service(explanation, view.readable)
        callers: list[Proxy] = []
        if explanation.service:
            fleet = await self._proxies.collect(explanation.service)
            permissions = self._access.permissions(call.principal)
            callers = [
                each
                for each in fleet.proxies
                if _belongs_to(each, explanation.caller) and may_see_proxy(permissions, each)
            ]
        # A host that is not in the registry has no sidecar.
        own = [
            each
            for each in connected.proxies
            if explanation.service and _belongs_to(each, explanation.service)
        ]
        inbound = [each for each in map(_inbound_status, own) if each.refused]
        proxies = [*map(_outbound_status, callers), *inbound]
        more = _proxy_findings(callers, proxies)
        response: pb.ExplainResponse = messages.explanation(explanation, proxies, more)
        response.silent_members.extend(connected.silent_members)
        response.unread = view.unread
        return response


def _matching_resources(
    stored: Mapping[bytes, StoredKey], snapshot: ConfigSnapshot, filters: tuple[str, str, str]
) -> Iterator[Any]:
    """Yields the resources that match a kind, namespace and name. An empty filter matches
    everything."""
    resources = {each.key: each for each in snapshot.policies.resources}
    for key in sorted(stored):
        name = _name(key)
        own = (name.kind, name.namespace, name.name)
        if all(each in ("", actual) for each, actual in zip(filters, own, strict=True)):
            resource = resources.get(key)
            yield pb.Document(
                name=name,
                value=stored[key].value,
                subject=describe_subject(resource) if resource else "",
                problem=snapshot.problems.get(key, ""),
                create_revision=stored[key].created,
                mod_revision=stored[key].revision,
                generation=stored[key].version,
            )


def _declared_hosts(
    policies: Policies, namespace: str, permissions: UserPermissions | None
) -> pb.DeclaredHosts:
    """Returns the declared hosts to which a user's proxies in a namespace can send requests."""
    found = pb.DeclaredHosts()
    for host, ports in declared_hosts(policies.resources, policies.ownership, namespace).items():
        service = policies.ownership.service_of(host)
        if service is None or may_read(permissions, service):
            message = found.hosts.add(name=host.name)
            for name, number in ports.items():
                message.ports.add(name=name, number=number)
    return found


def _name(key: bytes) -> Any:
    """Returns a resource's name, or the raw key if it is invalid, because clients can write
    arbitrary keys under the prefix."""
    try:
        return messages.name_of_key(key)
    except ValidationError:
        return pb.DocumentName(name=key.decode(errors="replace"))


# ---- lint ---------------------------------------------------------------------------------------


def _lint_files(loaded: LoadResult, view: UserView) -> tuple[int, list[Any]]:
    """Lints manifests. Resources that fail validation are not checked further."""
    problems = [each for each in loaded.problems if not each.is_warning or not each.resource]
    problems += manifest_warnings(view, loaded.resources)
    results = [messages.problem_message(each) for each in problems]
    for parsed in loaded.resources:
        results += _unsupported_warnings(parsed.resource, parsed.source)
    return len(loaded.resources), _group_by_resource(results)


def _lint_stored(namespace: str, view: UserView) -> tuple[int, list[Any]]:
    """Lints the stored resources of one namespace, or of all if `namespace` is empty."""
    resources = [each for each in view.readable.resources if namespace in ("", each.name.namespace)]
    keys = {each.key for each in resources}
    results = [
        messages.problem_message(Problem("", 0, it.field, it.text, True, str(it.resource)))
        for it in warnings_for(
            view, lambda state: check(state.resources, state.views(), state.domain, state.may_read)
        )
        if it.resource.key in keys
    ]
    for resource in resources:
        results += _unsupported_warnings(resource, "")
    return len(resources), _group_by_resource(results)


def _target_of(proxy: Proxy) -> ClientType:
    """Classifies a proxy as Envoy or proxyless gRPC by its user agent."""
    return ClientType.GRPC if proxy.agent.lower().startswith("grpc") else ClientType.ENVOY


def _unsupported_warnings(resource: AnyResource, source: str) -> Iterator[Any]:
    """Yields a warning for each part of a resource that some kind of client does not support."""
    for target in ClientType:
        for remark in unsupported(resource, target):
            warning = LintWarning(resource, *remark)
            problem = Problem(source, warning.line, *remark, True, str(resource))
            yield messages.problem_message(problem, target)


def _group_by_resource(problems: list[Any]) -> list[Any]:
    """Groups problems by resource, in order of each resource's first problem."""
    groups = group_by_key((each.document.SerializeToString(), each) for each in problems)
    return [each for group in groups.values() for each in group]


# ---- explanations -------------------------------------------------------------------------------


def _unknown_service(explanation: Explanation, readable: MeshState) -> EtcdError:
    """Returns the error for an unknown service, suggesting a similar name."""
    names = [f"{each.service}.{each.namespace}" for each in readable.services]
    near = difflib.get_close_matches(explanation.host, names, 1)
    hint = f"; did you mean {near[0]}?" if near else ""
    return EtcdError(
        Code.NOT_FOUND,
        f"mesh: {explanation.host} has no registered instances and no mesh resources{hint}",
    )


def _belongs_to(proxy: Proxy, service: ServiceName | None) -> bool:
    """Returns whether a proxy belongs to an instance of `service`. None matches any service."""
    return service is None or proxy.name.startswith(f"{service}/")


def _outbound_status(proxy: Proxy) -> Proxy:
    """Drops the proxy's NACKs that concern other services."""
    names = {(each.kind, each.name) for each in proxy.resources}
    rejected = (each for each in proxy.refused if (each.kind, each.name) in names)
    return proxy._replace(refused=tuple(rejected))


def _inbound_status(proxy: Proxy) -> Proxy:
    """Keeps only the proxy's NACKs that concern inbound traffic."""
    rejected = (each for each in proxy.refused if each.name.startswith(f"{INBOUND}|"))
    return proxy._replace(resources=(), refused=tuple(rejected))


def _proxy_findings(callers: Sequence[Proxy], proxies: Iterable[Proxy]) -> Iterator[ExplainFinding]:
    """Reports how many callers have the latest configuration, and what proxies have rejected."""
    if callers:
        newest = sum(all(it.is_newest for it in each.resources) for each in callers)
        text = f"{newest} of {len(callers)} callers have the latest configuration"
        yield ExplainFinding("proxies", newest == len(callers), text)
    for each in proxies:
        for rejected in each.refused:
            origin = (
                f", generated from {format_list(rejected.documents)}," if rejected.documents else ""
            )
            rejected_name = f"{rejected.kind} ({rejected.name}){origin}"
            text = (
                f"{each.name} rejected {rejected_name} and kept its previous configuration: "
                f"{rejected.text}"
            )
            yield ExplainFinding("proxies", False, text)


# ---- status -------------------------------------------------------------------------------------
# Adds the status of Gateway API resources to a Get response.


_WITH_LISTENERS: Final = (Kind.KUBERNETES_GATEWAY, Kind.LISTENER_SET)


class MeshStatus:
    """Computes status at one member. `threads` must run one function at a time."""

    def __init__(
        self,
        access: AccessApi,
        registry: RegistryApi,
        proxies: ProxyCollector,
        threads: FairExecutor,
    ) -> None:
        self._access = access
        self._registry = registry
        self._proxies = proxies
        self._threads = threads
        self._reporter = StatusReporter()

    async def add(
        self,
        messages: Sequence[Any],
        snapshot: ConfigSnapshot,
        stored: Mapping[bytes, StoredKey],
        user: Principal | None,
    ) -> None:
        """Sets `status` in Document messages. `stored` has all resources, readable or not.

        As in Kubernetes, status reflects resources that the user may not read.
        """
        by_key = {
            resource_key(each.name.kind, ResourceName(each.name.namespace, each.name.name)): each
            for each in messages
            # A resource written after the snapshot has not been evaluated yet.
            if each.name.kind in SCHEMA and each.mod_revision <= snapshot.revision
        }
        if not by_key:
            return
        vacant = await self._registry.vacant_services()
        gateways = running_gateways(
            service_view(name, (it for it in service.instances() if is_routable(it.status)), {})
            for name, service in self._registry.services.items()
            if name.service == GATEWAY_SERVICE
        )
        needs_acks = gateways and any(it.name.kind in _WITH_LISTENERS for it in by_key.values())
        acks = await self._proxies.collect_acks() if needs_acks else GatewayAcks({})
        context = StatusContext(
            snapshot.policies,
            {key: each.revision for key, each in stored.items()},
            {*self._registry.services, *vacant},
            gateways,
            acks,
            partial(may_read, self._access.permissions(user)),
            len(self._access.readable(user, stored)) == len(stored),
        )
        await self._threads.run(partial(self._fill, by_key, context))

    def _fill(self, messages: Mapping[bytes, Any], context: StatusContext) -> None:
        now = format_second(time.time())
        generations = {key: each.generation for key, each in messages.items()}
        for key, status in self._reporter.report(generations, context, now).items():
            messages[key].status = json.dumps(status, separators=(",", ":")).encode()
