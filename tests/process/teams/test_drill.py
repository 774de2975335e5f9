"""One team exceeds every quota through every API, while another team keeps working."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event
from typing import Any

import grpc
import pytest

from kvstore.client import Client, quotas, users
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.store.statemachine.znodes.paths import Keys
from tests.process.teams import apis
from tests.process.teams.apis import Api, RejectedError
from tests.process.teams.users import SharedMember, User
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zk

pytestmark = [pytest.mark.integration, pytest.mark.process]

WATCHING = (apis.Grpc, apis.Json, apis.WebUi, apis.ConsulKeys, apis.ZooKeeper)
APIS = (*WATCHING, apis.ConsulServices, apis.Eureka)
USER = {"user": "noisy"}
SERVICE = {"prefix": "/kvstore/services/default/noisy/"}
SPACES = {
    apis.ConsulKeys: {"prefix": "/consul/kv/noisy/"},
    apis.ConsulServices: SERVICE,
    apis.Eureka: SERVICE,
    apis.ZooKeeper: {"prefix": Keys(b"/zookeeper/").node("/noisy")},
}
"""The subjects of the APIs that do not write to the team's namespace."""


@pytest.fixture(scope="module")
def root(member: SharedMember) -> Iterator[Client]:
    with member.root.client() as client:
        yield client


def add_team(member: SharedMember, root: Client, name: str) -> User:
    root.registry.create_namespace(name)
    root.call(users.role_grant_namespace(name, name, write=True))
    for prefix in (
        *(f"/consul/kv/{name}/", "/kvstore/consul/"),
        *("/kvstore/services/default/", "/zookeeper/"),
    ):
        root.call(users.role_grant_permission(name, prefix, read=True, write=True, prefix=True))
    return member.add_user(name)


class QuietTeam:
    """Uses every API in the background, and fails if a request does or a lease is lost."""

    def __init__(self, member: SharedMember, user: User) -> None:
        self._member, self._user = member, user
        self.rounds = 0
        self.stopping = Event()

    def run(self) -> None:
        with ExitStack() as stack:
            applications = [kind(self._member, "quiet", self._user, stack) for kind in APIS]
            leases = [api.grant() for api in applications]
            while not self.stopping.wait(0.05):
                for api, lease in zip(applications, leases, strict=True):
                    api.read(name := api.write())
                    api.delete(name)
                    api.renew(lease)
                self.rounds += 1
            for api, lease in zip(applications, leases, strict=True):
                api.revoke(lease)


@pytest.fixture(scope="module")
def noisy_user(member: SharedMember, root: Client) -> User:
    return add_team(member, root, "noisy")


@pytest.fixture(scope="module")
def quiet(
    member: SharedMember, root: Client, noisy_user: User
) -> Iterator[tuple[QuietTeam, Future[None]]]:
    team = QuietTeam(member, add_team(member, root, "quiet"))
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(team.run)
        yield team, running
        team.stopping.set()
        running.result()


class Drill:
    """The noisy team, and its administrator."""

    def __init__(self, member: SharedMember, root: Client, user: User, stack: ExitStack) -> None:
        self._member, self._user, self._stack = member, user, stack
        self.root = root
        self.subjects: list[dict[str, Any]] = []

    def open[T: Api](self, kind: type[T], stack: ExitStack | None = None) -> T:
        return kind(self._member, "noisy", self._user, stack or self._stack)

    def limit(self, subject: dict[str, Any], **limits: int) -> None:
        self.root.call(quotas.set_quota(**subject, **limits))
        if subject not in self.subjects:
            self.subjects.append(subject)
        until(lambda: not self.usage(subject).is_counting, "the count")

    def usage(self, subject: dict[str, Any]) -> quotas.Usage:
        (row,) = self.root.call(quotas.usage(**subject))
        return row

    def allow_more(self, subject: dict[str, Any], unit: str, amount: int) -> None:
        self.limit(subject, **{unit: int(self.usage(subject).used[unit]) + amount})


@pytest.fixture
def drill(
    member: SharedMember, root: Client, noisy_user: User, quiet: tuple[QuietTeam, Future[None]]
) -> Iterator[Drill]:
    """The quiet team completes a round before the quotas are removed."""
    team, running = quiet
    with ExitStack() as stack:
        drill, rounds = Drill(member, root, noisy_user, stack), team.rounds
        yield drill
        until(lambda: running.done() or team.rounds > rounds, "a round of the quiet team")
        for subject in drill.subjects:
            root.call(quotas.remove_quota(**subject))
    assert not running.done(), running.exception()


def until_rejected(action: Callable[[], Any]) -> tuple[list[Any], RejectedError]:
    """Repeats an action in a tight loop. Returns its results, and the error that has ended it."""
    results = []
    for _ in range(20):
        try:
            results.append(action())
        except RejectedError as error:
            return results, error
    pytest.fail("no quota has stopped the loop")


def assert_explained(api: Api, error: RejectedError, option: str) -> None:
    """ZooKeeper's errors have no text."""
    assert error.code == (api.rate_code if option == "rate" else api.quota_code), error
    if not isinstance(api, apis.ZooKeeper):
        assert "kvstore quota set" in error.text
        assert f"--{option} N" in error.text


@pytest.mark.parametrize("kind", APIS)
def test_filling_the_space(drill: Drill, kind: type[Api]) -> None:
    api, space = drill.open(kind), SPACES.get(kind, {"namespace": "noisy"})
    lease = api.grant()
    drill.limit(space, keys=1_000)
    drill.allow_more(space, "keys", 3)
    names, error = until_rejected(api.write)
    assert len(names) == 3
    assert_explained(api, error, "keys")

    drill.limit(space, bytes=1)
    drill.limit(USER, leases=0, watches=0)
    api.renew(lease)
    api.revoke(lease)
    for name in names:
        api.delete(name)
    assert drill.usage(space).used["keys"] == 0


@pytest.mark.parametrize("kind", APIS)
def test_leaking_leases(drill: Drill, kind: type[Api]) -> None:
    api = drill.open(kind)
    drill.allow_more(USER, "leases", 2)
    leases, error = until_rejected(api.grant)
    assert len(leases) == 2
    assert_explained(api, error, "leases")
    for lease in leases:
        api.renew(lease)
        api.revoke(lease)
    api.revoke(api.grant())


@pytest.mark.parametrize("kind", WATCHING)
def test_leaking_watches(drill: Drill, kind: type[Api]) -> None:
    owner = drill.open(kind)
    name = owner.write()
    drill.limit(USER, watches=2)
    with ExitStack() as stack:
        api: Any = drill.open(kind, stack)
        watches, error = until_rejected(lambda: api.watch(name))
        assert len(watches) == api.watches() == 2
        assert_explained(api, error, "watches")
    until(lambda: not owner.watches(), "the end of the watches")
    owner.delete(name)


def test_tight_loops(drill: Drill) -> None:
    applications = [drill.open(kind) for kind in APIS]
    state = {api: (api.write(), api.grant()) for api in applications}
    for api, (name, _) in state.items():
        for _ in range(3):  # This caches the responses.
            api.read(name)
    drill.limit(USER, rate=0)

    def flood(api: Api) -> None:
        name, lease = state[api]
        for action in (lambda: api.read(name), *([] if type(api) is apis.Grpc else [api.write])):
            results, error = until_rejected(action)
            assert not results, api
            assert_explained(api, error, "rate")
        api.renew(lease)
        api.revoke(lease)
        api.delete(name)

    with ThreadPoolExecutor(len(applications)) as pool:
        list(pool.map(flood, applications))


@pytest.mark.parametrize("kind", APIS)
def test_each_request_counts_once(drill: Drill, kind: type[Api]) -> None:
    """With one request per second, a second count would delay the request."""
    api = drill.open(kind)
    name = api.write()
    before = drill.usage(USER).delayed
    drill.limit(USER, rate=1)
    api.read(name)
    api.delete(name)
    assert drill.usage(USER).delayed == before


def test_throttled_zookeeper_requests_keep_their_order(drill: Drill) -> None:
    session = drill.open(apis.ZooKeeper).connect()
    drill.limit(USER, rate=10)
    requests = [zk.create("/ordered"), *[zk.exists("/ordered")] * 500, zk.delete("/ordered")]
    began = time.monotonic()
    session.socket.sendall(b"".join(zk.frame(each, xid) for xid, each in enumerate(requests, 1)))
    replies = [session.receive() for _ in requests]
    assert time.monotonic() - began < 10, "the rejections have waited for each other"
    assert [each.xid for each in replies] == list(range(1, len(requests) + 1))
    assert {each.error for each in (*replies[:15], replies[-1])} == {0}
    assert sum(each.error == apis.THROTTLED for each in replies) > 400
    assert not session.call(zk.CLOSE).error


def test_consuls_checks_recover_at_every_limit(drill: Drill) -> None:
    api = drill.open(apis.ConsulServices)
    check = {"ID": "disk", "Name": "disk", "TTL": "2s", "Status": "passing"}
    api.send("PUT", "/v1/agent/check/register", check)

    admin = apis.ConsulServices(api.member, "root", api.member.root, api.stack)

    def status() -> str:
        return json.loads(admin.send("GET", "/v1/agent/checks"))["disk"]["Status"]

    drill.limit({"prefix": "/kvstore/consul/catalog/"}, bytes=1, keys=1)
    drill.limit(USER, leases=0, rate=0)
    until(lambda: status() == "critical", "the expiry of the check")
    api.send("PUT", f"/v1/agent/check/warn/disk?note={'slow' * 100}")
    assert status() == "warning"
    api.send("PUT", "/v1/agent/check/deregister/disk")


def test_zookeepers_bridge_waits_for_room(drill: Drill, member: SharedMember) -> None:
    def registered() -> set[str]:
        return {each.id for each in drill.root.registry.get_instances("bridged").instances}

    api = drill.open(apis.ZooKeeper)
    drill.limit({"prefix": "/kvstore/services/default/bridged/"}, instances=1)
    api.call(zk.create("/services/bridged"))
    node = json.dumps({"address": "10.0.0.1", "port": 80}).encode()
    api.call(zk.create("/services/bridged/first", node))
    until(registered)
    api.call(zk.create("/services/bridged/second", node))
    until(lambda: "uses 1 of 1 instances" in member.server.log(), "the warning")
    assert registered() == {"first"}
    api.delete("services/bridged/first")
    until(lambda: registered() == {"second"}, "the second instance")


def test_an_acl_token_has_quotas_of_its_own(drill: Drill, member: SharedMember) -> None:
    with ExitStack() as stack:
        admin = apis.ConsulKeys(member, "root", member.root, stack)
        rules = 'key_prefix "acl/" { policy = "write" } session_prefix "" { policy = "write" }'
        admin.send("PUT", "/v1/acl/policy", {"Name": "app", "Rules": rules})
        token = json.loads(admin.send("PUT", "/v1/acl/token", {"Policies": [{"Name": "app"}]}))
        api = apis.ConsulKeys(member, "acl", User(member.server, token["SecretID"]), stack)
        subject = {"user": f"token/{token['AccessorID']}"}
        drill.limit(subject, leases=1)
        drill.limit({"prefix": "/consul/kv/acl/"}, keys=1)
        (session,), error = until_rejected(api.grant)
        assert_explained(api, error, "leases")
        (name,), error = until_rejected(api.write)
        assert_explained(api, error, "keys")
        drill.limit(subject, rate=0)
        assert_explained(api, until_rejected(lambda: api.read(name))[1], "rate")
        api.renew(session)
        api.revoke(session)
        api.delete(name)


def test_heartbeat_streams_count_for_their_user(member: SharedMember, root: Client) -> None:
    user = add_team(member, root, "beating")
    with grpc.insecure_channel(member.server.endpoint) as channel:
        beat = channel.stream_stream("/kvstore.registry.v1.Registry/HeartbeatStream")
        assert len(list(beat(iter([b""] * 3), metadata=[("token", user.token)], timeout=30))) == 3
    (row,) = root.call(quotas.usage(user="beating"))
    assert row.used["rate"] > 0


def test_zookeepers_bridge_observes_keys_and_bytes(drill: Drill, member: SharedMember) -> None:
    def node(**fields: Any) -> bytes:
        return json.dumps({"address": "10.0.0.1", "port": 80, **fields}).encode()

    def routable() -> list[str]:
        instances = drill.root.registry.get_instances("sized").instances
        return [each.address for each in instances if each.routable]

    api, space = drill.open(apis.ZooKeeper), {"prefix": "/kvstore/services/default/sized/"}
    drill.limit(space, keys=1)
    api.call(zk.create("/services/sized"))
    api.call(zk.create("/services/sized/first", node()))
    until(routable)
    api.call(zk.create("/services/sized/second", node()))
    until(lambda: "uses 1 of 1 keys" in member.server.log(), "the warning")
    api.delete("services/sized/second")

    size = int(drill.usage(space).used["bytes"])
    drill.limit(space, bytes=size)
    api.call(zk.set_data("/services/sized/first", node(address="a-longer-name.example.com")))
    until(lambda: f"uses {size} of {size} bytes" in member.server.log(), "the warning")
    assert routable() == ["10.0.0.1"]
    api.call(zk.set_data("/services/sized/first", node(enabled=False)))
    until(lambda: not routable(), "the new status")


def test_restored_zookeeper_watches_have_a_margin(drill: Drill) -> None:
    def restoration(paths: list[str]) -> bytes:
        return zk.set_watches2(0, data=(), children=(), persistent=paths, recursive=())

    api = drill.open(apis.ZooKeeper)
    until(lambda: not api.watches(), "the end of earlier watches")
    drill.limit(USER, watches=300)
    api.call(restoration([f"/restored/{number}" for number in range(1_500)]))
    assert api.watches() == 1_500
    with pytest.raises(ConnectionError):
        api.call(restoration(["/restored/more"]))
    until(lambda: not api.watches(), "the end of the watches")


def test_only_existing_consul_checks_skip_the_rate_limit(drill: Drill) -> None:
    api, node = drill.open(apis.ConsulServices), {"Node": "external", "Address": "10.0.0.1"}

    def requests(name: str) -> list[tuple[str, Any]]:
        check = {"Node": "external", "CheckID": name, "Name": name, "Status": "passing"}
        return [
            ("/v1/catalog/register", {**node, "Check": check}),
            ("/v1/catalog/register", {**node, "Checks": [check]}),
            ("/v1/txn", [{"Check": {"Verb": "set", "Check": check}}]),
        ]

    def assert_rejected(request: tuple[str, Any]) -> None:
        with pytest.raises(RejectedError, match="--rate N"):
            api.send("PUT", *request)

    api.send("PUT", *requests("old")[0])
    drill.limit(USER, rate=0)
    for request in requests("old"):
        api.send("PUT", *request)
    new_agent = "/v1/catalog/register", {**node, "AgentTTL": 30}
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(assert_rejected, [*requests("new"), new_agent]))
    api.send("PUT", "/v1/catalog/deregister", node)


def test_a_flood_of_deletions_is_slowed_down_but_succeeds(drill: Drill, noisy_user: User) -> None:
    request = DeleteRangeRequest(key=b"/namespaces/noisy/absent").SerializeToString()
    drill.limit(USER, rate=1)
    began = time.monotonic()
    with grpc.insecure_channel(noisy_user.server.endpoint) as channel:
        delete = channel.unary_unary("/etcdserverpb.KV/DeleteRange").future
        for _ in range(12):
            calls = [delete(request, 30, [("token", noisy_user.token)]) for _ in range(100)]
            assert [each.exception() for each in calls] == [None] * 100
    assert time.monotonic() - began > 1.3
