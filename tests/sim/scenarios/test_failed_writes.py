"""A member whose disk has failed sends nothing more, not even the messages that it had deferred."""

from __future__ import annotations

import errno

from kvstore.pb import rpc_pb2
from tests.sim.scenarios.scripted_cluster import KEY, directed


def test_deferred_messages_are_discarded_after_a_failed_write() -> None:
    with directed(3) as sim:
        leader = sim.leader
        loop, sent = leader.runtime.loop, []

        def has_deferred() -> bool:
            return any(each.timer for each in loop._deferred._followers.values())

        for _ in range(100):
            sim.call(leader, "KV/Range", rpc_pb2.RangeRequest(key=KEY))
            if has_deferred():
                break
        assert has_deferred()
        loop._deferred._send = lambda *message: sent.append(message)
        loop._fail = lambda _reason: None  # The process takes a while to stop.
        leader.loop.call_soon(loop.fail, OSError(errno.EIO, "made to fail"))
        sim.run(0.1)
        assert not sent
