"""The options of the registration middleware."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from kvstore.client.registry.values import DEFAULT_NAMESPACE, Check
from kvstore.client.transport.endpoints import parse_endpoints
from kvstore.model.names import check_instance_id, check_service

__all__ = ("RegistrationOptions", "check_options")


class RegistrationOptions(TypedDict, total=False):
    """Keyword arguments of `RegistrationMiddleware`. Most are those of `Registry.register`."""

    endpoints: str | Sequence[str]
    """Member addresses. Defaults to `$KVSTORE_ENDPOINTS`, or else `127.0.0.1:2379`."""
    client_options: Mapping[str, Any]
    """Further arguments of `Client`, such as `ca`, `user` and `password`."""
    address: str
    """Address to advertise. Defaults to the listening address or, if that is a wildcard, to the
    local address from which the cluster is reached."""
    port: int
    """Port to advertise. Defaults to the listening port."""
    id: str
    """Instance ID. Defaults to one derived from the address and port. It must be the same in all
    workers."""
    namespace: str
    ttl: int
    grace: int
    drain: float
    tags: Sequence[str]
    zone: str
    region: str
    version: str
    weight: int
    metadata: Mapping[str, str]
    checks: Sequence[Check]


def check_options(service: str, options: RegistrationOptions) -> None:
    """Raises TypeError or ValueError for mistakes that would otherwise only be logged later."""
    known = RegistrationOptions.__annotations__
    for name in options:
        if name not in known:
            raise TypeError(f"unknown option {name!r}: expected one of {', '.join(known)}")
    check_service(options.get("namespace", DEFAULT_NAMESPACE), service)
    if options.get("id"):
        check_instance_id(options["id"])
    port = options.get("port", 1)
    if not isinstance(port, int) or not 0 < port < 65536:
        raise ValueError(f"invalid port={port!r}: must be an integer from 1 to 65535")
    if options.get("ttl", 1) < 1:
        raise ValueError(f"invalid ttl={options['ttl']}: must be at least 1 second")
    if options.get("drain", 0) < 0:
        raise ValueError(f"invalid drain={options['drain']}: must not be negative")
    if "endpoints" in options:
        parse_endpoints(options["endpoints"])
