"""Translates mesh policies into resolver settings. Does no I/O.

A member evaluates the mesh resources and streams the resulting policy (the Follow RPC in
protos/mesh.proto).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.client.call import Method
from kvstore.client.errors import KvError
from kvstore.client.recipes.steps import RecipeGenerator
from kvstore.client.registry.balancers import (
    Balancer,
    ConsistentHash,
    LeastRequests,
    Random,
    RoundRobin,
    ZoneAware,
)
from kvstore.client.registry.bulkhead import Bulkhead
from kvstore.client.registry.outliers import OutlierPolicy
from kvstore.client.registry.retries import RetryPolicy
from kvstore.client.registry.stream import is_transient
from kvstore.client.registry.values import Instance
from kvstore.pb import mesh_pb2 as pb

__all__ = (
    "NO_MESH_POLICY",
    "MeshCallPolicy",
    "PolicyComponents",
    "PolicyCursor",
    "TrafficSplit",
    "labels_of",
    "components_of",
)

_FOLLOW = Method("/kvstore.mesh.v1.Mesh/Follow", pb.CallPolicy)


class MeshCallPolicy(NamedTuple):
    """The policy settings that apply to a call as a whole."""

    timeout_s: float | None = None
    """The total timeout of a call."""
    bulkhead: Bulkhead | None = None
    other_hosts: tuple[str, ...] = ()
    """Other hosts that the policy routes traffic to, which the resolver cannot call."""


NO_MESH_POLICY = MeshCallPolicy()


class PolicyCursor:
    """The reader position for a stream of one service's mesh policy."""

    method = _FOLLOW
    subscriber = ""
    revision = 0

    def __init__(self, namespace: str, service: str, caller: str) -> None:
        """Creates a cursor. `caller` is `order`, `shop/order`, or empty for any caller."""
        self.namespace = namespace
        self.service = service
        caller_namespace, _, self._caller = caller.rpartition("/")
        self._caller_namespace = caller_namespace or namespace

    def check_for_restore(self, endpoint: str) -> RecipeGenerator[None]:
        """Does nothing, because every stream starts with the complete policy."""
        yield from ()

    def request(self) -> Any:
        """Returns the request that opens a stream."""
        name = f"{self.service}.{self.namespace}"
        return pb.FollowRequest(service=name, namespace=self._caller_namespace, caller=self._caller)

    def feed(self, message: Any, endpoint: str) -> Any:
        """Returns the policy message unchanged."""
        return message

    def failed(self, error: KvError, endpoints: int) -> bool:
        """Returns whether the stream's error is transient, rather than a rejection."""
        return is_transient(error)


class TrafficSplit(Balancer):
    """Splits traffic by weight between subsets of the instances, each with its own balancer.

    Subsets are selected by the labels from `labels_of`. The share of a subset that is empty, or
    whose instances are all to be avoided, is distributed among the others.
    """

    def __init__(
        self,
        shares: Sequence[tuple[Mapping[str, str], int]],
        make: Callable[[], Balancer],
        random: Callable[[], float],
    ) -> None:
        self._shares = [(labels, weight, make()) for labels, weight in shares]
        self._random = random
        self._instances: Sequence[Instance] | None = None
        self._parts: list[tuple[int, Balancer, Sequence[Instance]]] = []

    def pick(
        self, instances: Sequence[Instance], *, key: str = "", avoid: Container[str] = ()
    ) -> Instance | None:
        if instances is not self._instances:
            self._instances = instances
            self._parts = [
                (weight, balancer, part)
                for labels, weight, balancer in self._shares
                if (part := _subset(instances, labels))
            ]
        parts = [each for each in self._parts if any(one.id not in avoid for one in each[2])]
        at = self._random() * sum(weight for weight, _, _ in parts)
        for weight, balancer, part in parts:
            at -= weight
            if at < 0:
                return balancer.pick(part, key=key, avoid=avoid)
        return None

    def began(self, id: str) -> None:
        for _, _, balancer in self._shares:
            balancer.began(id)

    def ended(self, id: str) -> None:
        for _, _, balancer in self._shares:
            balancer.ended(id)


def _subset(instances: Sequence[Instance], labels: Mapping[str, str]) -> Sequence[Instance]:
    """Returns the instances that have all of `labels`."""
    if not labels:
        return instances
    return tuple(each for each in instances if labels.items() <= labels_of(each).items())


def labels_of(instance: Instance) -> dict[str, str]:
    """Returns an instance's labels for policy matching, as the server computes them."""
    return {
        "app": instance.service,
        **({"version": instance.version} if instance.version else {}),
        **dict.fromkeys(instance.tags, "true"),
        **instance.metadata,
    }


class PolicyComponents(NamedTuple):
    """The resolver components that a mesh policy configures."""

    balancer: Balancer
    retry: RetryPolicy
    outliers: OutlierPolicy
    call_policy: MeshCallPolicy


def components_of(
    policy: Any, zone: str, random: Callable[[], float], before: MeshCallPolicy = NO_MESH_POLICY
) -> PolicyComponents:
    """Converts a CallPolicy message. `zone` is the caller's zone, or empty if unknown."""

    def balancer() -> Balancer:
        kinds: Mapping[int, Callable[[], Balancer]] = {
            pb.LEAST_REQUEST: lambda: LeastRequests(random),
            pb.RANDOM: lambda: Random(random),
            pb.BY_KEY: lambda: ConsistentHash(random=random),
        }
        inner = kinds.get(policy.balance, lambda: RoundRobin(random))()
        return ZoneAware(inner, zone) if zone and policy.prefers_near else inner

    shares = [(dict(each.labels), each.weight) for each in policy.shares]
    is_unsplit = all(not labels for labels, _ in shares)
    retry = RetryPolicy(
        attempts=max(policy.attempts, 1), attempt_s=_seconds(policy, "attempt_timeout")
    )
    if policy.backoff_ms:
        retry = RetryPolicy(retry.attempts, policy.backoff_ms / 1000, retry.max_s, retry.attempt_s)
    return PolicyComponents(
        balancer() if is_unsplit else TrafficSplit(shares, balancer, random),
        retry,
        _outliers(policy),
        MeshCallPolicy(
            _seconds(policy, "timeout"),
            _bulkhead(policy.requests_max, before.bulkhead),
            tuple(policy.elsewhere),
        ),
    )


def _seconds(policy: Any, name: str) -> float | None:
    milliseconds: int = getattr(policy, f"{name}_ms")
    return milliseconds / 1000 if milliseconds else None


def _outliers(policy: Any) -> OutlierPolicy:
    if not policy.HasField("outliers") or not policy.outliers.failures:
        return OutlierPolicy(max_ejected_percent=0)
    settings = policy.outliers
    return OutlierPolicy(
        consecutive_failures=settings.failures,
        ejection_s=settings.ejection_ms / 1000,
        max_ejected_percent=settings.max_percent,
        least_ejected=1,
    )


def _bulkhead(limit: int, before: Bulkhead | None) -> Bulkhead | None:
    """Returns a bulkhead, reusing `before` and its in-flight count if the limit is unchanged."""
    if before and before.limit == limit:
        return before
    return Bulkhead(limit, "of the mesh policy") if limit else None
