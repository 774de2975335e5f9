"""An xDS relay between a shared Envoy and the cluster.

    Envoy ── one stream ── relay ── one stream per workload ── a member

To the member, each workload looks like a dedicated Envoy, so ACK tracking and per-client policies
work unchanged. The relay is stateless. When any stream closes, it closes all of them, and Envoy
reconnects with its current resource versions.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
from envoy.config.core.v3.base_pb2 import Node
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse
from google.protobuf.json_format import ParseDict

from kvstore.base.tasks import cancel_and_wait
from kvstore.client import KvError
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.platform import CLOSED_CHANNEL
from kvstore.client.call import Method
from kvstore.client.transport.endpoints import Rotation
from kvstore.errors import Code
from kvstore.extensions.mesh.agent.shared_proxy.names import (
    SEPARATOR,
    prefixed,
    rename,
    split_prefix,
)
from kvstore.extensions.mesh.envoy.resources import ResourceType

_LOG = logging.getLogger(__name__)
_SERVICE: Final = "envoy.service.discovery.v3.AggregatedDiscoveryService"
_NAME: Final = "DeltaAggregatedResources"
_METHOD: Final = Method(f"/{_SERVICE}/{_NAME}", DeltaDiscoveryResponse)
_ALL: Final = "*"
"""The xDS wildcard resource name."""
_WILDCARD_TYPES: Final = frozenset(map(str, (ResourceType.CLUSTER, ResourceType.LISTENER)))
"""Resource types for which an empty subscription is a wildcard."""


class Relay:
    """The relay for one Envoy. Must be closed, even if it was never opened."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        endpoints = connection.rotation.all
        self._members = Rotation(random.sample(endpoints, len(endpoints)))
        """In random order, to spread the agents' load."""
        self._nodes: dict[str, Node] = {}
        """xDS nodes by workload prefix."""
        self._ports: dict[str, str] = {}
        """Workload prefixes by inbound port."""
        self._sessions: set[asyncio.Task[None]] = set()
        self._server: Any = None

    def describe(self, prefix: str, node: Mapping[str, Any]) -> None:
        """Sets a workload's xDS node. It takes effect when Envoy next connects."""
        self._nodes[prefix] = ParseDict(dict(node), Node())
        for port in node["metadata"]["kvstore"]["inbound"]:
            self._ports[port] = prefix

    def force_reconnect(self) -> None:
        """Closes all streams so that Envoy reconnects, after a workload has changed."""
        for session in self._sessions:
            session.cancel()

    async def open(self, socket: Path) -> None:
        """Starts serving on a Unix socket."""
        handler = grpc.stream_stream_rpc_method_handler(
            self._serve, DeltaDiscoveryRequest.FromString, DeltaDiscoveryResponse.SerializeToString
        )
        self._server = grpc.aio.server(options=[("grpc.max_receive_message_length", -1)])
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(_SERVICE, {_NAME: handler}),)
        )
        self._server.add_insecure_port(f"unix:{socket}")
        await self._server.start()

    async def close(self) -> None:
        """Stops serving."""
        if self._server is not None:
            await self._server.stop(None)

    async def _serve(self, _requests: object, context: Any) -> None:
        """Serves one stream from Envoy."""
        session = asyncio.create_task(self._forward(context))
        self._sessions.add(session)
        try:
            await asyncio.wait((session,))
        finally:
            self._sessions.discard(session)
            session.cancel()
        if session.cancelled():
            await context.abort(grpc.StatusCode.UNAVAILABLE, "a workload of this Envoy has changed")
        if (error := session.exception()) is None:
            return
        if not isinstance(error, KvError):
            _LOG.error("cannot relay xDS updates to envoy", exc_info=error)
            error = KvError(f"{type(error).__name__} in the agent", code=Code.INTERNAL)
        status = next(each for each in grpc.StatusCode if each.value[0] == error.code.value)
        await context.abort(status, error.message)

    async def _forward(self, context: Any) -> None:
        """Forwards messages in both directions until either side closes. Raises KvError."""
        connection = self._connection
        endpoint = self._members.current
        sent = await connection.ensure_logged_in()
        streams = {
            prefix: connection.open_stream(endpoint, _METHOD, kind="stream_stream", metadata=sent)
            for prefix in self._nodes
        }
        write_lock = asyncio.Lock()

        async def forward_requests() -> None:
            splitter = RequestSplitter(self._nodes, self._ports)
            while (request := await context.read()) is not grpc.aio.EOF:
                for prefix, part in splitter.requests(request):
                    with suppress(*CLOSED_CHANNEL):  # the stream's reader reports the error
                        await streams[prefix].write(part)

        async def forward_responses(prefix: str) -> None:
            async for response in streams[prefix]:
                _add_prefix(response, prefix)
                async with write_lock:
                    await context.write(response)

        tasks = [
            asyncio.create_task(each)
            for each in (forward_requests(), *map(forward_responses, streams))
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                await each
        except grpc.RpcError as failure:
            self._members.failed(endpoint)
            error = await connection.handle_failure(failure, endpoint)
            raise connection.login.after_stream(error, sent, established=False) from None
        finally:
            for stream in streams.values():
                stream.cancel()
            await cancel_and_wait(*tasks)


class _Names(NamedTuple):
    """One workload's part of a request."""

    subscribe: list[str]
    unsubscribe: list[str]
    versions: dict[str, str]


class RequestSplitter:
    """Splits the requests of one Envoy stream by workload. Performs no I/O."""

    def __init__(self, nodes: Mapping[str, Node], ports: Mapping[str, str]) -> None:
        """`nodes` maps workload prefixes to xDS nodes, and `ports` maps inbound ports to
        prefixes."""
        self._nodes = nodes
        self._ports = ports
        self._introduced: set[str] = set()
        """Workloads whose node has been sent to the member."""
        self._opened: set[str] = set()
        """Resource types that Envoy has requested."""
        self._envoy = Node()

    def requests(
        self, request: DeltaDiscoveryRequest
    ) -> Iterator[tuple[str, DeltaDiscoveryRequest]]:
        """Yields the prefix and request for each workload that this request concerns."""
        if request.HasField("node"):
            self._envoy = request.node
        kind = request.type_url
        is_first = kind not in self._opened
        self._opened.add(kind)
        subscribe = request.resource_names_subscribe
        wants_all = _ALL in subscribe or (
            is_first
            and kind in _WILDCARD_TYPES
            and not (subscribe or request.resource_names_unsubscribe)
        )
        acked_prefix, _, nonce = request.response_nonce.partition(SEPARATOR)
        parts = {prefix: _Names([], [], {}) for prefix in self._nodes}
        for name in subscribe:
            if name == _ALL:
                for each in parts.values():
                    each.subscribe.append(name)
            elif owner := self._owner_of(name):
                parts[owner[0]].subscribe.append(owner[1])
        for name in request.resource_names_unsubscribe:
            if owner := self._owner_of(name):
                parts[owner[0]].unsubscribe.append(owner[1])
        for name, version in request.initial_resource_versions.items():
            if owner := self._owner_of(name):
                parts[owner[0]].versions[owner[1]] = version
        for prefix, names in parts.items():
            if not (wants_all or any(names) or prefix == acked_prefix):
                continue
            part_request = DeltaDiscoveryRequest(
                type_url=kind,
                resource_names_subscribe=names.subscribe,
                resource_names_unsubscribe=names.unsubscribe,
                initial_resource_versions=names.versions,
            )
            if prefix == acked_prefix:
                part_request.response_nonce = nonce
                if request.HasField("error_detail"):
                    part_request.error_detail.code = request.error_detail.code
                    text = request.error_detail.message.replace(f"{prefix}{SEPARATOR}", "")
                    part_request.error_detail.message = text
            if prefix not in self._introduced:
                self._introduced.add(prefix)
                part_request.node.CopyFrom(self._introduce(prefix))
            yield prefix, part_request

    def _owner_of(self, name: str) -> tuple[str, str] | None:
        """Returns a name's workload prefix and unprefixed name, or None if the workload no longer
        exists."""
        prefix, rest = split_prefix(name)
        if not prefix:
            prefix = self._ports.get(name.split("|")[1], "") if "|" in name else ""
        return (prefix, rest) if prefix in self._nodes else None

    def _introduce(self, prefix: str) -> Node:
        """Returns a workload's node, combined with the shared Envoy's own node attributes."""
        node = Node()
        node.CopyFrom(self._envoy)
        for field in ("id", "cluster", "locality", "metadata"):
            node.ClearField(field)
        node.MergeFrom(self._nodes[prefix])
        return node


def _add_prefix(response: DeltaDiscoveryResponse, prefix: str) -> None:
    """Adds the workload's prefix to a response's nonce and resource names."""
    response.nonce = f"{prefix}{SEPARATOR}{response.nonce}"
    removed = [prefixed(name, prefix) for name in response.removed_resources]
    response.removed_resources[:] = removed
    for each in response.resources:
        each.name = prefixed(each.name, prefix)
        rename(each.resource, prefix)
