"""A server runs the cleanups of its extensions."""

from __future__ import annotations

from itertools import count

import pytest

from tests.process.consul.test_acl_storage import enable_authentication, with_consul
from tests.support.command import kvstore
from tests.support.preloading import preloaded
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

SERVER = """
from kvstore.cli.main import main
from kvstore.extensions.consul import limits
from kvstore.store.member.maintenance import cleanup
cleanup._FIRST_DELAY_S = cleanup._INTERVAL_S = 0.2
limits.ACL_TOKEN_TTLS_MS = range(1000)
limits.ACL_SWEEP_MS = 10**15  # writes remove no tokens
main()
"""


def test_old_usage_counters_and_expired_tokens_are_deleted(tmp_path):
    cluster = make_cluster(tmp_path, argv=(*preloaded.python(SERVER), "serve"))
    (server,) = cluster.servers
    send = with_consul(server)
    with cluster:
        endpoints, key = f"--endpoints={server.endpoint}", "/kvstore/gateway/usage/2001-01-01/al"
        kvstore(endpoints, "put", key, "{}")
        until(lambda: not kvstore(endpoints, "get", key))

        root = enable_authentication(server)

        def create_token(**fields):
            return send(root, "acl/token", fields)[1]["CreateIndex"]

        # Lists omit expired tokens, but the deletion takes an index.
        consecutive = count(create_token(ExpirationTTL="1ms") + 1)
        until(lambda: create_token() > next(consecutive))
