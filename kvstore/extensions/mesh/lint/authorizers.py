"""Warnings about CUSTOM policies whose provider cannot be called."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer
from kvstore.extensions.mesh.lint.access import selected_workloads
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list, unknown_host
from kvstore.extensions.mesh.names import ROOT_NAMESPACE
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import selected
from kvstore.extensions.mesh.protocols import sends_greeting
from kvstore.extensions.mesh.resources.access import Action, AuthorizationPolicy, Operation
from kvstore.extensions.mesh.resources.common_types import Protocol, protocol_of
from kvstore.extensions.mesh.resources.model import MeshResource


def check_authorizers(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about authorizers."""
    for resource in policies.authorization_policies:
        is_custom = resource.spec.action is Action.CUSTOM
        if is_custom and (text := _unusable_provider(resource, policies, directory)):
            yield LintWarning(resource, "spec.provider.name", text)
        elif is_custom and (ports := _greeting_ports(resource, policies, directory)):
            text = (
                f"the server speaks first on port {format_list(map(str, ports))}, but "
                f"{resource.spec.provider} is called only when a client sends data, so clients "
                "hang; exclude the port with notPorts, and restrict it by principals or ipBlocks"
            )
            yield LintWarning(resource, "spec.action", text)
    settings = policies.settings_resource
    for at, each in enumerate(settings.spec.extension_providers if settings else ()):
        if (
            settings
            and each.authorizer
            and directory.lookup(each.authorizer.service, ROOT_NAMESPACE) is None
        ):
            provider_field = (
                "envoyExtAuthzHttp" if each.envoy_ext_authz_http else "envoyExtAuthzGrpc"
            )
            field = f"spec.meshConfig.extensionProviders[{at}].{provider_field}.service"
            yield LintWarning(settings, field, unknown_host(each.authorizer.service, directory))


def _unusable_provider(
    resource: MeshResource[AuthorizationPolicy], policies: Policies, directory: HostDirectory
) -> str:
    """Returns a warning if a policy's provider cannot be called, or an empty string."""
    settings, name = policies.settings, resource.spec.provider
    if settings.authorizer(name) is None:
        providers = [each.name for each in settings.extension_providers if each.authorizer]
        remedy = (
            f"available providers: {format_list(providers)}"
            if providers
            else "add it to meshConfig.extensionProviders"
        )
        return f"unknown provider {name}, so matching requests are denied; {remedy}"
    if settings.authorizer(name, is_http=False):
        return ""
    found = selected_workloads(resource, directory)
    ports = {port for each in found for port in each.ports if not protocol_of(port).is_http}
    if not ports or all(each.ports for each in _operations(resource.spec)):
        return ""
    return (
        f"{name} is an HTTP authorizer and cannot check TCP connections, so connections to port "
        f"{format_list(sorted(ports))} are closed; restrict the rules to other ports, or use a "
        "gRPC authorizer"
    )


def _greeting_ports(
    resource: MeshResource[AuthorizationPolicy], policies: Policies, directory: HostDirectory
) -> list[int]:
    """Returns the policy's TCP ports on which clients wait for a greeting."""
    spec = resource.spec
    if spec.dry_run or not policies.settings.authorizer(spec.provider, is_http=False):
        return []
    workloads = list(selected_workloads(resource, directory))
    # Until the workload is registered, only the numbers in the rules are known.
    ports = {("", it) for each in _operations(spec) for it in each.ports if not workloads}
    for each in workloads:
        ports.update(it for it in each.ports.items() if protocol_of(it[0]) is Protocol.TCP)
        served = selected(policies, Caller(resource.name.namespace, each.labels))
        for gateway in served if each.labels.get("app") == "gateway" else ():
            streams = (
                it for it in gateway.spec.servers if _is_visible_tcp(BoundServer(gateway, it))
            )
            ports.update((it.port_name, it.port) for it in streams)
    return sorted(
        number
        for number in {number for name, number in ports if sends_greeting(name, number)}
        if any(
            number in (it.ports or (number,)) and number not in it.not_ports
            for it in _operations(spec)
        )
    )


def _is_visible_tcp(bound: BoundServer) -> bool:
    """Returns whether the server proxies TCP, excluding TLS passthrough."""
    return bound.server.protocol is Protocol.TCP or (bound.decrypts and not bound.is_http)


def _operations(policy: AuthorizationPolicy) -> list[Operation]:
    """Returns the operations of all rules. A rule without any matches all."""
    return [it for rule in policy.rules for it in rule.operations or (Operation(),)]
