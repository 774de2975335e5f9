"""Streams a service's call policy to clients without a proxy: the current policy, then every
change.

This is a lightweight alternative to xDS, which proxies use.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

from kvstore.api.access import AccessApi
from kvstore.api.registry import RegistryApi
from kvstore.base.tasks import wait_event
from kvstore.extensions.mesh.envoy.backends import backend_of
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.push_context import PushContext, TranslationContext
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.call_policy import CallPolicy, call_policy
from kvstore.extensions.mesh.resources.traffic import Balance, OutlierDetection
from kvstore.extensions.mesh.services import messages
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.extensions.mesh.services.permissions import keys_of_service, permit_reading
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import serialize
from kvstore.model.names import ValidationError, check_label
from kvstore.pb import mesh_pb2 as pb

_RECHECK_INTERVAL_S: Final = 10.0
"""Interval for re-evaluating a policy without a configuration change, because instance ports or the
caller's permissions may have changed."""
_BALANCES: Final = {
    Balance.ROUND_ROBIN: pb.ROUND_ROBIN,
    Balance.LEAST_REQUEST: pb.LEAST_REQUEST,
    Balance.RANDOM: pb.RANDOM,
}


class MeshPolicyWatch:
    """Serves the Follow streams of one member."""

    def __init__(self, access: AccessApi, registry: RegistryApi, config: MeshConfigSource) -> None:
        self._access = access
        self._registry = registry
        self._config = config
        self._changed = asyncio.Event()
        config.follow("mesh call policies", self._notify).start()

    def _notify(self) -> None:
        """Wakes all waiters. The event stays set and is replaced with a new one."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def watch(self, request: pb.FollowRequest, call: Call) -> AsyncIterator[bytes]:
        """Yields the encoded call policy whenever it changes."""
        namespace = messages.namespace_of(request.namespace)
        caller = request.caller and check_label(request.caller, "service")
        labels = (("app", caller),) if caller else ()
        client = XdsClient(namespace, caller, labels=labels)
        previous: bytes | None = None
        while True:
            changed = self._changed
            policies = (await self._config.snapshot()).policies
            push_context = PushContext(policies, self._registry.services, self._config.domain)
            host, called = push_context.authority(request.service, namespace)
            if host.service is None:
                raise ValidationError(f"{request.service!r:.100} is not a service in the registry")
            permit_reading(self._access, call.principal, keys_of_service(host.service))
            context = TranslationContext(push_context, client)
            port = backend_of(context, host, called).port.number
            message = serialize(_message(call_policy(policies, host, port, context.caller), host))
            if message != previous:
                previous = message
                yield message
            await wait_event(changed, _RECHECK_INTERVAL_S)


def _message(policy: CallPolicy, host: Host) -> Any:
    own = [each for each in policy.shares if each.host == host]
    elsewhere = {each.host.name for each in policy.shares if each.host != host}
    return pb.CallPolicy(
        shares=[pb.Share(labels=each.labels, weight=each.weight) for each in own],
        elsewhere=sorted(elsewhere),
        timeout_ms=policy.timeout_ms,
        attempts=policy.attempts,
        attempt_timeout_ms=policy.attempt_timeout_ms,
        backoff_ms=policy.backoff_ms,
        balance=pb.BY_KEY if policy.by_key else _BALANCES.get(policy.balance, pb.ROUND_ROBIN),
        prefers_near=policy.prefers_near,
        outliers=_outliers(policy.outliers) if policy.outliers else None,
        requests_max=policy.requests_max,
    )


def _outliers(detection: OutlierDetection) -> pb.Outliers:
    return pb.Outliers(
        failures=detection.consecutive5xx_errors or detection.consecutive_gateway_errors,
        ejection_ms=detection.base_ejection_time_ms,
        max_percent=detection.max_ejection_percent,
    )
