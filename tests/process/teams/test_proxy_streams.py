"""The streams of proxies, and of clients that follow a mesh policy, count for their user."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import grpc
import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.client import quotas
from kvstore.pb import mesh_pb2
from tests.process.teams.users import SharedMember
from tests.support.time_limits import until
from tests.unit.extensions.mesh.xds.client import SERVICE

pytestmark = [pytest.mark.integration, pytest.mark.process]


def test_streams_count_as_watches(member: SharedMember) -> None:
    user = member.add_reader("proxy")
    member.root.must("quota", "set", "--of-user=proxy", "--watches=1")
    metadata = (("token", user.token),)
    ended = threading.Event()

    def no_requests() -> Iterator[bytes]:
        ended.wait()
        yield from ()

    with user.client() as client, grpc.insecure_channel(member.server.endpoint) as channel:

        def watches() -> float:
            (row,) = client.call(quotas.usage(user="proxy"))
            return row.used["watches"]

        discover = channel.stream_stream(f"{SERVICE}/DeltaAggregatedResources")
        request = mesh_pb2.FollowRequest(service="api", namespace="pay").SerializeToString()
        try:
            first = discover(no_requests(), metadata=metadata)
            until(lambda: watches() == 1, "the first stream counts", timeout_s=30.0)
            rejected = discover(no_requests(), metadata=metadata, timeout=30)
            assert rejected.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            policy = channel.unary_stream("/kvstore.mesh.v1.Mesh/Follow")(
                request, metadata=metadata
            )
            next(policy)
            assert watches() == 2
            first.cancel()
            policy.cancel()
            until(lambda: watches() == 0, "the end of the streams")
        finally:
            ended.set()
