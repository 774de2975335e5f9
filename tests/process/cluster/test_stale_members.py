"""A member that has lost contact with the leader stops authorizing requests."""

import signal
import urllib.error
import urllib.request

import grpc
import pytest

from kvstore.pb import authorization_pb2, registry_pb2, rpc_pb2
from tests.support.joining import add_learner
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zookeeper_frames
from tests.support.zookeeper.raw import RawZooKeeper, four_letters

pytestmark = pytest.mark.process


def enable_authentication(rpc):
    """Returns a token of root."""
    for method, request in (
        ("UserAdd", rpc_pb2.AuthUserAddRequest(name="root", password="root")),
        ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
        ("AuthEnable", rpc_pb2.AuthEnableRequest()),
    ):
        rpc.channel.unary_unary(f"/etcdserverpb.Auth/{method}")(request.SerializeToString(), 60)
    login = rpc_pb2.AuthenticateRequest(name="root", password="root")
    return rpc.call("Auth", "Authenticate", login).token


@pytest.mark.no_pauses("a staleness limit of 2 s is the subject")
def test_a_learner_without_a_leader_rejects_users_until_it_is_current_again(tmp_path):
    with make_cluster(tmp_path, extra=["--bcrypt-cost=4"]) as cluster:
        leader = cluster.servers[0]
        (port,) = free_ports(1)
        flags = ("--learner-max-staleness=2s", f"--listen-zookeeper=127.0.0.1:{port}")
        learner = add_learner(cluster, "--learner-serves-clients", *flags)
        with Rpc(leader.endpoint, timeout_s=60) as rpc:
            token = enable_authentication(rpc)
        metadata = [("token", token)]

        def read():
            request = rpc_pb2.RangeRequest(key=b"k", serializable=True).SerializeToString()
            try:
                rpc.channel.unary_unary("/etcdserverpb.KV/Range")(request, 30, metadata)
            except grpc.RpcError as error:
                return error.code()
            return grpc.StatusCode.OK

        def list_services():
            url = f"http://{learner.endpoint}/api/v1/services"
            request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
            try:
                with urllib.request.urlopen(request, timeout=30) as response:
                    return response.status
            except urllib.error.HTTPError as error:
                error.close()
                return error.code

        until(lambda: "Mode: observer" in four_letters(port, "srvr"))
        with Rpc(learner.endpoint) as rpc, RawZooKeeper(port) as zookeeper:
            until(lambda: read() is grpc.StatusCode.OK, "the learner knows the token")
            create = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"k"))
            watch = rpc.channel.stream_stream("/etcdserverpb.Watch/Watch")(
                iter([create.SerializeToString()]), 60, metadata
            )
            services = rpc.channel.unary_stream("/kvstore.registry.v1.Registry/Watch")(
                registry_pb2.WatchRequest().SerializeToString(), 60, metadata
            )
            next(services)
            assert not zookeeper.log_in("root:root")
            assert not zookeeper.call(zookeeper_frames.get_data("/")).error
            leader.signal(signal.SIGSTOP)
            try:
                for stream in (watch, services):
                    with pytest.raises(grpc.RpcError, match="learner-max-staleness"):
                        list(stream)
                assert read() is grpc.StatusCode.UNAVAILABLE
                assert list_services() == 503
                with pytest.raises(ConnectionError):
                    zookeeper.call(zookeeper_frames.get_data("/"))
            finally:
                leader.signal(signal.SIGCONT)
            until(lambda: read() is grpc.StatusCode.OK, "the learner serves again")
            until(lambda: list_services() == 200, "the learner serves HTTP again")


@pytest.mark.no_pauses("a staleness limit of 2 s is the subject")
def test_a_voter_without_a_quorum_stops_checking_api_keys_and_users(tmp_path):
    flags = ["--bcrypt-cost=4", "--learner-max-staleness=2s"]
    with make_cluster(tmp_path, size=2, extra=flags) as cluster:
        voter, other = cluster.servers
        metadata = []

        def is_stale(path, request):
            try:
                rpc.channel.unary_unary(path)(request.SerializeToString(), 30, metadata)
            except grpc.RpcError as error:
                assert "--learner-max-staleness" in error.details()
                return True
            return False

        def rejects_keys():
            path = "/envoy.service.auth.v3.Authorization/Check"
            return is_stale(path, authorization_pb2.CheckRequest())

        def rejects_reads():
            request = rpc_pb2.RangeRequest(key=b"k", serializable=True)
            return is_stale("/etcdserverpb.KV/Range", request)

        with Rpc(voter.endpoint, timeout_s=60) as rpc:
            until(lambda: not rejects_keys(), "the voter checks keys")
            other.signal(signal.SIGSTOP)
            until(rejects_keys, "the voter rejects key checks without authentication")
            assert not rejects_reads()
            other.signal(signal.SIGCONT)
            until(lambda: not rejects_keys(), "the voter is current again")

            metadata.append(("token", enable_authentication(rpc)))
            services = rpc.channel.unary_stream("/kvstore.registry.v1.Registry/Watch")(
                registry_pb2.WatchRequest().SerializeToString(), 60, metadata
            )
            next(services)
            other.signal(signal.SIGSTOP)
            with pytest.raises(grpc.RpcError, match="learner-max-staleness"):
                list(services)
            assert rejects_reads()
            other.signal(signal.SIGCONT)
            until(lambda: not rejects_reads(), "the voter serves again")
