"""The simulated services, their instances and their mesh resources."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

from benchmarks.company.xds_clients import PORT
from benchmarks.registry.calls import Calls
from benchmarks.registry.fleet import Fleet
from benchmarks.registry.harness import REGISTRY, Api
from kvstore.extensions.mesh.envoy.messages import duration
from kvstore.extensions.mesh.resources.common_types import TLS_MODE
from kvstore.pb import mesh_pb2
from kvstore.pb import registry_pb2 as pb

__all__ = ("HOT", "Company", "apply", "manifest", "narrow_change", "route_revision", "instance")

HOT: Final = "service-0"
"""The service that all others call."""
TTL_S: Final = 30
_GRACE_S: Final = 60
_HOSTS: Final = 100


def instance(service: int, number: int, generation: int = 0) -> pb.Instance:
    """Returns an instance of a service. Each new generation changes its ID and address."""
    return pb.Instance(
        name=pb.InstanceName(service=f"service-{service}", id=f"{service}-{number}-{generation}"),
        address=f"10.{service >> 8 & 255}.{service & 255}.{number + 100 * (generation % 2)}",
        ports=[pb.Port(name="http", number=PORT)],
        zone="abc"[number % 3],
        version=f"v{1 + generation % 2}",
        metadata={TLS_MODE[0]: TLS_MODE[1]},
        ttl_s=TTL_S,
        grace_s=_GRACE_S,
    )


# ---- mesh resources ------------------------------------------------------------------------------


def manifest(count: int) -> str:
    """Returns a manifest of `count` resources, half VirtualServices and half DestinationRules."""
    return "\n---\n".join(
        _rule(f"service-{each // 2}") if each % 2 else routes(f"service-{each // 2}", 10_000)
        for each in range(count)
    )


def _rule(service: str) -> str:
    return f"""\
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: {service}}}
spec:
  host: {service}
  trafficPolicy:
    connectionPool: {{http: {{http2MaxRequests: 1000}}}}
    outlierDetection: {{consecutive5xxErrors: 5, interval: 10s, baseEjectionTime: 30s}}
"""


def routes(service: str, timeout_ms: int) -> str:
    """Returns the manifest of a VirtualService."""
    return f"""\
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: {service}}}
spec:
  hosts: [{service}]
  http:
  - timeout: {timeout_ms}ms
    retries: {{attempts: 2, retryOn: "connect-failure,refused-stream"}}
    route: [{{destination: {{host: {service}}}}}]
"""


def route_revision(number: int) -> tuple[str, bytes]:
    """Returns a new version of the hot service's routes, and bytes that identify it in xDS."""
    timeout_ms = 20_001 + 1_001 * number
    marker: bytes = duration(timeout_ms).SerializeToString()
    return routes(HOT, timeout_ms), marker


def narrow_change(kind: str, number: int) -> str:
    """Returns a new version of a PeerAuthentication for one service, or of a ServiceEntry for one
    external host."""
    if kind == "PeerAuthentication":
        group, mode = "security", ("STRICT", "PERMISSIVE")[number % 2]
        spec = f"{{selector: {{matchLabels: {{app: service-1}}}}, mtls: {{mode: {mode}}}}}"
    else:
        group, port = "networking", f"{{number: {8000 + number}, name: http, protocol: HTTP}}"
        spec = f"{{hosts: [example.com], resolution: DNS, ports: [{port}]}}"
    return f"apiVersion: {group}.istio.io/v1\nkind: {kind}\nmetadata: {{name: one}}\nspec: {spec}\n"


async def apply(api: Api, text: str) -> None:
    """Applies a manifest, like `kvstore mesh apply`."""
    file = mesh_pb2.File(name="company.yaml", content=text.encode())
    await api.send("/kvstore.mesh.v1.Mesh/Apply", mesh_pb2.ApplyRequest(files=[file]))


# ---- instances -----------------------------------------------------------------------------------


class Company:
    """All services and their instances, which send heartbeats."""

    def __init__(self, endpoints: Sequence[str], services: int, per_service: int) -> None:
        self.services, self.per_service = services, per_service
        instances = [instance(s, n) for s in range(services) for n in range(per_service)]
        # List all members, so that a host can fail over.
        targets = [
            f"ipv4:{','.join((*endpoints[at:], *endpoints[:at]))}" for at in range(len(endpoints))
        ]
        self.crowd = Fleet(targets, instances, min(_HOSTS, len(instances)))
        self._generation = dict.fromkeys(range(services), 0)
        self._deregistered: set[str] = set()

    async def replace(self, services: Iterable[int], endpoint: str, concurrency: int) -> int:
        """Performs a rolling deployment of `services`, `concurrency` services at a time.

        Returns the number of replaced instances.
        """
        owners = {
            name: (host, lease) for host in self.crowd.hosts for lease, name in host.leases.items()
        }
        ahead = iter(services)
        count = 0
        with (
            Calls(endpoint, f"{REGISTRY}/Register") as register,
            Calls(endpoint, f"{REGISTRY}/Drain") as drain,
            Calls(endpoint, f"{REGISTRY}/Deregister") as deregister,
        ):

            async def deploy() -> None:
                nonlocal count
                for service in ahead:
                    before = self._generation[service]
                    self._generation[service] += 1
                    for number in range(self.per_service):
                        old = instance(service, number, before).name
                        new = instance(service, number, before + 1)
                        body = pb.RegisterRequest(instance=new).SerializeToString()
                        response = pb.RegisterResponse.FromString(await register(body))
                        host, lease = owners[old.id]
                        host.leases[response.instance.lease] = new.name.id
                        await drain(pb.DrainRequest(name=old).SerializeToString())
                        self._deregistered.add(old.id)
                        host.leases.pop(lease)
                        await deregister(pb.DeregisterRequest(name=old).SerializeToString())
                        count += 1

            await asyncio.gather(*(deploy() for _ in range(concurrency)))
        return count

    @property
    def lost(self) -> set[str]:
        """The instances that expired although they were sending heartbeats."""
        return self.crowd.lost - self._deregistered
