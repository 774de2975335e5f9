"""A credential that is no longer valid gets an error from every API, never a shorter list."""

from __future__ import annotations

import base64
import http.client
import json
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from queue import SimpleQueue
from threading import Event
from typing import Any

import dns.query
import dns.rcode
import grpc
import pytest
from dns.message import make_query
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from kvstore.client import Client, users
from kvstore.pb import mesh_pb2, registry_pb2, rpc_pb2
from tests.support import token_kinds
from tests.support import zookeeper_frames as frames
from tests.support.raw_zookeeper import RawZooKeeper
from tests.support.servers import free_ports, make_cluster

pytestmark = pytest.mark.process

SERVED, REJECTED = "served", "rejected"
NO_AUTH = -102
ADDRESS = "10.1.2.3"
REGISTRY = "/kvstore.registry.v1.Registry/"
ADS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
ENDPOINTS = DiscoveryRequest(
    node={"id": "default/caller/1"},
    type_url="type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
    resource_names=["outbound|80||web.default.svc.cluster.local"],
)
WEB = {"service": "web"}
LISTS = {
    "eureka": ("/eureka/apps", "/eureka/apps/delta", "/eureka/apps/WEB", "/eureka/vips/web", "/"),
    "http": ("/api/v1/services", "/api/v1/services/web", "/api/v1/find/web", "/api/v1/keys"),
    # Prometheus discovers targets through the first two.
    "consul": (
        *("/v1/catalog/services?stale", "/v1/health/service/web?stale", "/v1/catalog/service/web"),
        *("/v1/kv/?keys", "/v1/kv/web", "/v1/query/all/execute"),
    ),
}
_numbers = count()


class Member:
    """A member that serves every API, with a service and a key that are both named `web`."""

    def __init__(self, ports: dict[str, int], root: Client, channel: Any) -> None:
        self.ports = ports
        self.root = root
        self.channel = channel

    def add_user(self, name: str = "") -> str:
        """Adds a user who may read everything, and whose password is `secret`."""
        name = name or f"user-{next(_numbers)}"
        self.root.call(users.user_add(name, "secret"))
        self.root.call(users.user_grant_role(name, "all"))
        return name

    def log_in(self, user: str) -> str:
        request = rpc_pb2.AuthenticateRequest(name=user, password="secret").SerializeToString()
        response = self.channel.unary_unary("/etcdserverpb.Auth/Authenticate")(request, timeout=30)
        return str(rpc_pb2.AuthenticateResponse.FromString(response).token)

    def send(
        self, api: str, path: str, authorization: str, method: str = "GET", body: Any = None
    ) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[api], timeout=30)
        headers = {"Authorization": authorization, "Content-Type": "application/json"}
        try:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status in (401, 403):
            return REJECTED
        has_data = method != "GET" or ("web" in text.lower() and '"Nodes":[]' not in text)
        is_served = response.status in (200, 204) and (has_data or ADDRESS in text)
        return SERVED if is_served else f"{response.status} {text}"

    def open(self, path: str, request: Any, token: str) -> Any:
        """Opens a stream, whose client side stays open until the call ends."""
        requests: SimpleQueue[bytes | None] = SimpleQueue()
        requests.put(request.SerializeToString())
        method = self.channel.stream_stream(path)
        call = method(iter(requests.get, None), metadata=[("token", token)], timeout=30)
        if not call.add_callback(lambda: requests.put(None)) or path.startswith("/kvstore"):
            requests.put(None)
        return call

    def call(self, path: str, request: Any, token: str, expected: str) -> str:
        call = self.open(path, request, token)
        try:
            response = next(call)
        except grpc.RpcError as error:
            details = error.details() or ""
            is_denial = any(each in details for each in ("auth", "permission denied"))
            return REJECTED if is_denial else details
        finally:
            call.cancel()
        return SERVED if expected.encode() in response else repr(response)

    def by_http(self, authorization: str, *apis: str) -> dict[str, str]:
        """Requests each list twice, so that a recorded response is replayed if there is one."""
        return {
            f"{path} {attempt}": self.send(api, path, authorization)
            for api in apis
            for path in LISTS[api]
            for attempt in range(2)
        }

    def by_token(self, token: str) -> dict[str, str]:
        calls = {
            REGISTRY + "GetInstances": (registry_pb2.GetInstancesRequest(service=WEB), ADDRESS),
            REGISTRY + "ListServices": (registry_pb2.ListServicesRequest(), "web"),
            REGISTRY + "Watch": (registry_pb2.WatchRequest(service=WEB), ADDRESS),
            "/kvstore.mesh.v1.Mesh/Get": (mesh_pb2.GetRequest(), ""),
            ADS: (ENDPOINTS, ADDRESS),
        }
        found = {path: self.call(path, each[0], token, each[1]) for path, each in calls.items()}
        return found | self.by_http(f"Bearer {token}", *LISTS)

    def by_password(self, user: str, password: str) -> dict[str, str]:
        with RawZooKeeper(self.ports["zookeeper"]) as client:
            error = client.log_in(f"{user}:{password}") or client.call(frames.get_data("/")).error
        return {"zookeeper": {0: SERVED, NO_AUTH: REJECTED}.get(error, str(error))} | (
            # Only the first list, because repeated failures delay further logins.
            {
                api: self.send(api, LISTS[api][0], basic(user, password))
                for api in ("eureka", "http")
            }
        )


def basic(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


def assert_all(outcome: str, found: dict[str, str]) -> None:
    assert found == dict.fromkeys(found, outcome)


@pytest.fixture(scope="module", params=["simple", "jwt"])
def login_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def member(login_kind: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    ports = dict(zip((*LISTS, "zookeeper", "dns"), free_ports(5), strict=True))
    flags = [f"--listen-{api}=127.0.0.1:{port}" for api, port in ports.items() if api != "http"]
    flags += [f"--listen-client-http-urls=http://127.0.0.1:{ports['http']}"]
    flags += ["--bcrypt-cost=4", "--dns-user=dns", *token_kinds.flags(login_kind)]
    with make_cluster(tmp_path_factory.mktemp("credentials"), extra=flags) as cluster:
        (server,) = cluster.servers
        with Client(server.endpoint) as client:
            client.put("web", "value")
            client.registry.register("web", id="1", address=ADDRESS, port=80, ttl=600)
            client.call(users.role_add("all"))
            client.call(users.role_grant_permission("all", "", prefix=True, read=True, write=True))
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            token = client.call(users.token_create("root", "root"))
            with (
                Client(server.endpoint, token=token) as root,
                grpc.insecure_channel(server.endpoint) as channel,
            ):
                member = Member(ports, root, channel)
                query = {"Name": "all", "Service": {"Service": "web"}}
                assert member.send("consul", "/v1/query", "", "POST", query) == SERVED
                assert member.send("consul", "/v1/kv/web", "", "PUT", "value") == SERVED
                root.call(users.auth_enable())
                yield member
                root.call(users.auth_disable())
        assert "Traceback" not in server.log(), server.log()[-4000:]


CHANGES: dict[str, Callable[[str], Any]] = {
    "other user": lambda user: users.user_add(f"{user}-colleague", "secret"),
    "password": lambda user: users.user_passwd(user, "another"),
    "deletion": users.user_delete,
    "revocation": users.token_revoke,
}
INVALIDATED_BY = {
    "password": ("password", "deletion"),
    "simple": ("password", "deletion"),
    "jwt": ("other user", "password", "deletion"),
    "long-lived": ("deletion", "revocation"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_every_api_serves_everything_or_rejects(
    member: Member, login_kind: str, change: str
) -> None:
    user = member.add_user()
    secret = member.root.call(users.token_create(user, user))
    probes = [
        (login_kind, partial(member.by_token, member.log_in(user))),
        ("long-lived", partial(member.by_token, secret)),
        ("long-lived", partial(member.by_password, user, secret)),
        ("password", partial(member.by_password, user, "secret")),
    ]
    for _, probe in probes:
        assert_all(SERVED, probe())
    member.root.call(CHANGES[change](user))
    for kind, probe in probes:
        assert_all(REJECTED if change in INVALIDATED_BY[kind] else SERVED, probe())


def test_no_request_with_a_password_fails_while_other_users_change(member: Member) -> None:
    authorization, done = basic(member.add_user(), "secret"), Event()
    instance = {"instanceId": "1", "app": "PAY", "hostName": "pay", "ipAddr": "10.0.0.1"}
    body = {"instance": {**instance, "dataCenterInfo": {"@class": "MyInfo", "name": "MyOwn"}}}

    def add_users() -> None:
        while not done.is_set():
            member.add_user()

    outcomes: Counter[str] = Counter()
    with ThreadPoolExecutor() as threads:
        adding = threads.submit(add_users)
        try:
            for _ in range(20):
                outcomes[
                    member.send("eureka", "/eureka/apps/PAY", authorization, "POST", body)
                ] += 1
                outcomes[member.send("eureka", "/eureka/apps/PAY/1", authorization, "PUT")] += 1
                outcomes[member.send("eureka", "/eureka/apps", authorization)] += 1
                outcomes[member.send("http", "/api/v1/services", authorization)] += 1
        finally:
            done.set()
        adding.result()
    assert outcomes == {SERVED: 80}


def test_revocation_closes_only_the_streams_of_that_token(member: Member) -> None:
    user = member.add_user()
    old, new = (member.root.call(users.token_create(f"{user}-{n}", user)) for n in (1, 2))
    watch = registry_pb2.WatchRequest(service={"service": user})
    key_watch = rpc_pb2.WatchRequest(create_request={"key": user.encode()})
    requests = {REGISTRY + "Watch": watch, "/etcdserverpb.Watch/Watch": key_watch, ADS: ENDPOINTS}
    revoked, valid = (
        [member.open(path, request, token) for path, request in requests.items()]
        for token in (old, new)
    )
    for call in (*revoked, *valid):
        next(call)
    member.root.call(users.token_revoke(f"{user}-1"))
    member.root.put(user, "value")
    with member.root.registry.register(user, id="1", address=ADDRESS, port=80, ttl=600):
        for call in revoked:
            with pytest.raises(grpc.RpcError, match="invalid auth token"):
                next(call)
        assert next(valid[0])
        assert next(valid[1])
        assert valid[2].is_active()
    for call in valid:
        call.cancel()


def test_dns_rejects_queries_once_its_user_is_deleted(member: Member) -> None:
    def rcode() -> int:
        query = make_query("web.service.consul", "A")
        return dns.query.tcp(query, "127.0.0.1", 30, member.ports["dns"]).rcode()

    member.add_user("dns")
    member.add_user()
    assert rcode() == rcode() == dns.rcode.NOERROR
    member.root.call(users.user_delete("dns"))
    assert rcode() == dns.rcode.REFUSED
