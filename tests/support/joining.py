"""Adds members to a running cluster."""

from __future__ import annotations

import time

import grpc

from kvstore.pb import rpc_pb2
from kvstore.server.daemon import READY_LINE
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, Server
from tests.support.time_limits import until

__all__ = ("add_learner", "change_members", "member_call")


def member_call(server: Server, method: str, **fields: object) -> object:
    """Calls `change_members` on a test server."""
    return change_members(server.endpoint, method, **fields)


def change_members(endpoint: str, method: str, **fields: object) -> object:
    """Sends a membership change, retrying while the cluster is not ready for it."""
    request = getattr(rpc_pb2, f"{method}Request")(**fields)
    for _ in range(100):
        with Rpc(endpoint, timeout_s=10) as rpc:
            try:
                return rpc.call("Cluster", method, request)
            except grpc.RpcError as error:
                text = error.details() or ""
                if "unhealthy cluster" not in text and "in sync with leader" not in text:
                    raise
        time.sleep(0.2)
    raise AssertionError(f"{method} was rejected for 20 s")


def add_learner(cluster: Cluster, *flags: str) -> Server:
    """Adds a learner and waits until it is ready."""
    first = cluster.servers[0]
    client, peer, http = free_ports(3)
    url = f"http://127.0.0.1:{peer}"
    member_call(first, "MemberAdd", peerURLs=[url], isLearner=True)
    name = f"learner{len(cluster.servers)}"
    learner = Server(
        argv=first.argv,
        name=name,
        directory=first.directory,
        client_port=client,
        peer_port=peer,
        http_port=http,
        cluster=f"{cluster.servers[-1].cluster},{name}={url}",
        state="existing",
        extra=flags,
    )
    cluster.servers.append(learner)
    learner.start(wait=False)
    until(lambda: READY_LINE in learner.log(), "the learner is ready")
    return learner
