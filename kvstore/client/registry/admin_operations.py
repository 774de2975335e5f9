"""Registry operations on service settings, self-preservation and namespaces.

`kvstore.client.registry.operations` re-exports them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.client import lazy
from kvstore.client.call import Effect, Unary
from kvstore.client.registry import convert
from kvstore.client.registry.instances import RegistryHeader
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.pb import registry_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client.registry import results
    from kvstore.client.registry.results import NamespacesResult, SettingsResult
    from kvstore.client.registry.values import Settings
else:
    results = lazy.LazyModule("kvstore.client.registry.results")

__all__ = (
    "create_namespace",
    "delete_namespace",
    "end_guard",
    "get_settings",
    "list_namespaces",
    "set_settings",
)


def end_guard(
    service: str,
    *,
    confirm: bool,
    namespace: str = DEFAULT_NAMESPACE,
    timeout: float | None = None,
) -> Unary[int]:
    """Ends self-preservation, which retains instances after many miss their heartbeats.

    Args:
        service: Name of the service.
        confirm: If true, the retained instances are removed immediately. If false, they are marked
            DOWN and their grace period restarts.
        namespace: Namespace of the service.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The number of instances that were being retained.
    """
    request = pb.EndGuardRequest(
        service=convert.service_name_to_pb(namespace, service), confirm=confirm
    )
    return Unary.of(request, Effect.WRITE, lambda m: int(m.held), timeout)


def set_settings(
    service: str,
    settings: Settings,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    timeout: float | None = None,
) -> Unary[RegistryHeader]:
    """Replaces the settings of a service.

    Args:
        service: Name of the service.
        settings: The new settings. Fields that are None revert to the server's defaults.
        namespace: Namespace of the service.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The response header.
    """
    request = pb.SetSettingsRequest(
        service=convert.service_name_to_pb(namespace, service),
        settings=convert.settings_to_pb(settings),
    )
    return Unary.of(request, Effect.REPEATABLE, lambda m: convert.header(m.header), timeout)


def get_settings(
    service: str, *, namespace: str = DEFAULT_NAMESPACE, timeout: float | None = None
) -> Unary[SettingsResult]:
    """Reads the settings of a service.

    Args:
        service: Name of the service.
        namespace: Namespace of the service.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The stored settings, or the defaults if there are none.
    """
    return Unary.of(
        pb.GetSettingsRequest(service=convert.service_name_to_pb(namespace, service)),
        Effect.READ,
        lambda m: results.SettingsResult(
            convert.header(m.header), convert.settings(m.settings), m.stored
        ),
        timeout,
    )


def create_namespace(namespace: str, *, timeout: float | None = None) -> Unary[bool]:
    """Creates a namespace.

    Args:
        namespace: Name of the namespace.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        False if the namespace already existed.
    """
    return Unary.of(
        pb.CreateNamespaceRequest(namespace=namespace),
        Effect.WRITE,
        lambda m: bool(m.created),
        timeout,
    )


def delete_namespace(namespace: str, *, timeout: float | None = None) -> Unary[bool]:
    """Deletes an empty namespace.

    Args:
        namespace: Name of the namespace.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        False if the namespace did not exist.

    Raises:
        PreconditionError: The namespace still contains a service.
    """
    return Unary.of(
        pb.DeleteNamespaceRequest(namespace=namespace),
        Effect.WRITE,
        lambda m: bool(m.existed),
        timeout,
    )


def list_namespaces(*, timeout: float | None = None) -> Unary[NamespacesResult]:
    """Lists all namespaces.

    Args:
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The names of the namespaces.
    """
    return Unary.of(
        pb.ListNamespacesRequest(),
        Effect.READ,
        lambda m: results.NamespacesResult(convert.header(m.header), tuple(m.namespaces)),
        timeout,
    )
