"""The dependencies and settings of the HTTP front ends."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvstore.base.network.origins import OriginPolicy
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.grpc.services.method_table import Parts
from kvstore.frontends.http.authentication import HttpAuthenticator
from kvstore.registry.service import RegistryService
from kvstore.store.member.member import Member


@dataclass(frozen=True, slots=True)
class ServerContext:
    """Everything that an HTTP front end needs from its member."""

    member: Member
    registry: RegistryService
    calls: InProcessCalls
    """In-process access to the gRPC methods."""
    authenticator: HttpAuthenticator
    datacenter: str
    host: str
    """The host name, without a port, by which clients reach this member."""
    origin_policy: OriginPolicy = field(default_factory=OriginPolicy)
    max_request_bytes: int = 1_572_864
    parts: Parts = field(default_factory=Parts)
    http_writes: bool = False
    """Whether the web UI's API accepts writes from any client while authentication is disabled."""
