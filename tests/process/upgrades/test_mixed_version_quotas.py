"""In a mixed-version cluster, an old member admits no request that it cannot count."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, NotSupportedError, gateway
from tests.support import commits
from tests.support.servers import make_cluster
from tests.unit.extensions.mesh.ext_authz.cluster import CHECK, check_request, decode_response

pytestmark = pytest.mark.process


@pytest.mark.nightly
def test_older_member_does_not_exceed_the_quota(tmp_path: Path) -> None:
    sources = commits.require(commits.BEFORE_BOOTSTRAP_CHECK, tmp_path / "old")
    cluster = make_cluster(tmp_path, size=3)
    old, new, _ = cluster.servers
    old.variables = {"PYTHONPATH": str(sources)}

    def status(endpoint: str, key: str) -> int:
        """Returns the HTTP status of a check, or 503 if the member cannot decide."""
        with grpc.insecure_channel(endpoint) as channel:
            try:
                response = channel.unary_unary(CHECK)(
                    check_request(key, service="default/payment"), timeout=9
                )
            except grpc.RpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE  # type: ignore[attr-defined]
                return 503
            return decode_response(response).status

    with cluster, Client([new.endpoint]) as client, Client([old.endpoint]) as behind:
        key = ""
        for plan in (
            gateway.set_plan("gold", per_hour=2),
            gateway.set_plan("gold", per_day=5, quotas={"payment": {"per_day": 2}}),
        ):
            with pytest.raises(NotSupportedError):
                behind.call(plan)
            client.call(plan)
            key = key or client.call(gateway.create_key("alice", "gold")).key
            assert status(old.endpoint, key) == 403
            assert [status(new.endpoint, key) for _ in range(3)].count(200) <= 2
        with pytest.raises(NotSupportedError):
            behind.call(gateway.import_key("bob", "gold", "k" * 20))
        # Plans that both versions understand keep working.
        client.call(gateway.set_plan("gold", per_minute=100))
        assert {status(each.endpoint, key) for each in cluster.servers} == {200}
