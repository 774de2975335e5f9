"""Every API serves a valid credential, rejects any other, and names the user in the audit log.

A credential that is no longer valid gets an error, never a shorter list.
"""

from __future__ import annotations

import base64
import http.client
import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import cache, partial
from itertools import zip_longest
from pathlib import Path
from queue import SimpleQueue
from threading import Event
from typing import Any, NamedTuple

import dns.query
import dns.rcode
import grpc
import pytest
from dns.message import make_query
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from kvstore.base.extension import prefix_flags
from kvstore.client import Client, users
from kvstore.extensions.ui.request import BASE
from kvstore.extensions.ui.routes import ROUTES
from kvstore.frontends.grpc.service import message_types
from kvstore.pb import mesh_pb2, registry_pb2, rpc_pb2
from tests.contract import drivers
from tests.contract.declarations import DNS, HTTP, RPCS, owned_rows
from tests.contract.drivers import (
    DRIVERS,
    ONE_PER_API,
    VALUE,
    DeniedError,
    Driver,
    each_driver,
    new_name,
)
from tests.contract.members import ANONYMOUS, TIMEOUT_S, Credential, Member, single_member
from tests.support import token_kinds
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.time_limits import until
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper

pytestmark = [pytest.mark.integration, pytest.mark.process]

WITH_LOGINS = [each for each in DRIVERS if each.logins]
each_login_driver = each_driver(WITH_LOGINS, slow=set(DRIVERS) - set(ONE_PER_API))

SERVED, REJECTED, HIDDEN = "served", "rejected", "hidden"
CHANGES: dict[str, Callable[[str], Any]] = {
    "other user": lambda user: users.user_add(f"{user}-colleague", "secret"),
    "revocation": users.token_revoke,
    "password": lambda user: users.user_passwd(user, "another"),
    "deletion": users.user_delete,
}
INVALIDATED_BY = {
    "password": ("password", "deletion"),
    "simple": ("password", "deletion"),
    "jwt": ("other user", "password", "deletion"),
    "long-lived": ("deletion", "revocation"),
    "certificate": ("deletion",),
}
AUDITED_AS = {"simple": "password", "long-lived": "token"}


class Logins(NamedTuple):
    """All credentials of one user."""

    user: str
    password: str
    token: str
    long_lived: str
    certificate: IssuedCertificate


class Secured:
    """A member with authentication, TLS and the audit log, and its administrator.

    Certificates name users only if it issues simple tokens, so that both settings are tested.
    """

    def __init__(self, member: Member, root: Client, login_kind: str) -> None:
        assert member.ca is not None
        self.member = member
        self.ca = member.ca
        self.root = root
        self.login_kind = login_kind
        self.records = {each: new_name() for each in DRIVERS}
        for driver, name in self.records.items():
            driver(member).write(name)

    def add_user(self, role: str = "all") -> str:
        """Adds a user whose password is `secret`, and who by default may access all keys."""
        self.root.call(users.user_add(name := new_name(), "secret"))
        if role:
            self.root.call(users.user_grant_role(name, role))
        return name

    def log_in(self, user: str, password: str = "secret") -> str:
        path = "/etcdserverpb.Auth/Authenticate"
        return str(self.member.rpc(path, name=user, password=password).token)

    def logins(self, user: str) -> Logins:
        """Returns the credentials of a new user. The long-lived token has the user's name."""
        secret = self.root.call(users.token_create(user, user))
        return Logins(user, "secret", self.log_in(user), secret, self.ca.issue(user))

    def credentials(self, logins: Logins, driver: type[Driver]) -> list[tuple[str, Credential]]:
        """Returns each kind of credential that the protocol has."""
        found = []
        if "token" in driver.logins:
            found.append((self.login_kind, Credential(token=logins.token)))
            found.append(("long-lived", Credential(token=logins.long_lived)))
        if "password" in driver.logins:
            found.append(("password", Credential(logins.user, logins.password)))
            found.append(("long-lived", Credential(logins.user, logins.long_lived)))
        if "certificate" in driver.logins and self.login_kind == "simple":
            found.append(("certificate", Credential(certificate=logins.certificate)))
        return found

    def check_changes(
        self,
        credentials: Callable[[Logins], list[tuple[str, Credential]]],
        outcomes: Callable[[Credential], dict[str, str]],
    ) -> None:
        """Applies all `CHANGES` to one user, and checks every credential before and after each.

        The credentials that a change invalidates are replaced before the next one.
        """

        def check(kind: str, credential: Credential, expected: str, when: str) -> None:
            found = outcomes(credential)
            assert found == dict.fromkeys(found, expected), f"{kind}, {when}"

        logins, served = self.logins(user := self.add_user()), list[Credential]()
        for change, request in CHANGES.items():
            for kind, credential in credentials(logins):
                if credential not in served:
                    check(kind, credential, SERVED, f"before the change: {change}")
                    served.append(credential)
            self.root.call(request(user))
            for kind, credential in credentials(logins):
                expected = REJECTED if change in INVALIDATED_BY[kind] else SERVED
                check(kind, credential, expected, f"after the change: {change}")
            if change == "revocation":
                secret = self.root.call(users.token_create(new_name(), user))
                logins = logins._replace(long_lived=secret)
            if change == "password":
                logins = logins._replace(password="another")
            if change != "deletion" and change in INVALIDATED_BY[self.login_kind]:
                logins = logins._replace(token=self.log_in(user, logins.password))

    def outcome(self, driver: type[Driver], credential: Credential) -> tuple[str, str]:
        """Returns the outcomes of a read and a write."""
        client, read, write = driver(self.member, credential), REJECTED, REJECTED
        with client.one_connection():
            with suppress(DeniedError):
                read = SERVED if client.read(self.records[driver]) else HIDDEN
            with suppress(DeniedError):
                client.write(new_name())
                write = SERVED
        return read, write

    def expect_audit_lines(self, cases: list[tuple[Callable[[], object], dict[str, str]]]) -> None:
        """Sends each request and waits for a line with its fields.

        It sends a request again if its line is missing, because denials are rate-limited.
        """
        seen = 0

        def all_are_logged() -> bool:
            nonlocal seen
            lines = [each.items() for each in self.member.audit_lines(seen)]
            seen += len(lines)
            cases[:] = [each for each in cases if not any(each[1].items() <= it for it in lines)]
            return not cases

        for _ in range(8):
            for request, _ in cases:
                with suppress(DeniedError):
                    request()
            with suppress(AssertionError):
                until(all_are_logged, timeout_s=0.3)
        assert [fields for _, fields in cases] == []


@contextmanager
def secured_member(directory: Path, login_kind: str, *more: str) -> Iterator[Secured]:
    ca = CertificateAuthority(directory / "ca")
    own = ca.issue("server")
    (directory / "crl").write_bytes(ca.revoke())
    flags = ["--bcrypt-cost=4", "--dns-user=dns", "--audit-log=audit.log", "--client-crl-file=crl"]
    flags += [f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={ca.file}"]
    flags += (
        token_kinds.flags("jwt")
        if login_kind == "jwt"
        else ["--auth-token=simple", "--client-cert-auth"]
    )
    with single_member(directory, [*flags, *more], ca) as member:
        with Client(member.server.endpoint) as client:
            client.put("web", "value")
            client.registry.register("web", id="1", address=ADDRESS, port=80, ttl=600).release()
            consul = drivers.ConsulKeys(member)
            consul.send("POST", "/v1/query", {"Name": "all", "Service": {"Service": "web"}})
            consul.send("PUT", "/v1/kv/web", "value")
            client.call(users.role_add("all"))
            client.call(users.role_grant_permission("all", "", prefix=True, read=True, write=True))
            client.call(users.user_add("dns", None))
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            token = client.call(users.token_create("root", "root"))
        with Client(member.server.endpoint, token=token) as root:
            secured = Secured(member, root, login_kind)
            root.call(users.auth_enable())
            yield secured


@pytest.fixture(scope="module", params=["simple", "jwt"])
def secured(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Secured]:
    with secured_member(tmp_path_factory.mktemp("credentials"), request.param) as started:
        yield started


# ---- every driver --------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def reader(secured: Secured) -> str:
    """A role that may read the record of every driver."""
    services = (f"/kvstore/services/default/{name}/" for name in secured.records.values())
    owned = (row.prefix for _, row in owned_rows())
    secured.root.call(users.role_add(role := new_name()))
    for prefix in (*secured.records.values(), *services, *prefix_flags().values(), *owned):
        secured.root.call(users.role_grant_permission(role, prefix, prefix=True, read=True))
    return role


@pytest.fixture(scope="module")
def certificates(secured: Secured) -> dict[str, IssuedCertificate]:
    """Certificates that name no user."""
    found = {
        "valid": secured.ca.issue(),
        "revoked": secured.ca.issue(),
        "expired": secured.ca.issue(days=-1),
        "foreign": CertificateAuthority(secured.ca.directory / "other").issue(),
    }
    (draft := secured.ca.directory / "draft").write_bytes(secured.ca.revoke(found["revoked"]))
    draft.replace(secured.member.server.directory / "crl")
    return found


@each_login_driver
def test_a_credential_works_until_it_is_invalidated(secured: Secured, driver: type[Driver]) -> None:
    def outcomes(credential: Credential) -> dict[str, str]:
        read, write = secured.outcome(driver, credential)
        return {"read": read, "write": write}

    secured.check_changes(partial(secured.credentials, driver=driver), outcomes)


@each_login_driver
def test_a_revoked_permission_applies_to_every_credential(
    secured: Secured, driver: type[Driver]
) -> None:
    credentials = secured.credentials(secured.logins(user := secured.add_user()), driver)
    for kind, credential in credentials:
        assert secured.outcome(driver, credential) == (SERVED, SERVED), kind
    secured.root.call(users.user_revoke_role(user, "all"))
    credentials.append(("new login", Credential(token=secured.log_in(user))))
    for kind, credential in credentials:
        read, write = secured.outcome(driver, credential)
        assert (read != SERVED or driver.is_public, write) == (True, REJECTED), kind


@each_login_driver
def test_read_permission_allows_only_reads(
    secured: Secured, reader: str, driver: type[Driver]
) -> None:
    for kind, credential in secured.credentials(secured.logins(secured.add_user(reader)), driver):
        assert secured.outcome(driver, credential) == (SERVED, REJECTED), kind


@each_login_driver
def test_missing_and_wrong_credentials_are_rejected(secured: Secured, driver: type[Driver]) -> None:
    user = secured.add_user()
    # A certificate names no user without --client-cert-auth.
    unknown = secured.ca.issue("unknown" if secured.login_kind == "simple" else user)
    for credential in (
        ANONYMOUS,
        Credential(token="wrong"),
        Credential(user, "wrong"),
        Credential(certificate=unknown),
    ):
        read, write = secured.outcome(driver, credential)
        assert (read != SERVED, write) == (True, REJECTED), credential


@each_login_driver
def test_a_rejected_certificate_overrides_a_valid_login(
    secured: Secured, certificates: dict[str, IssuedCertificate], driver: type[Driver]
) -> None:
    (_, login), *_ = secured.credentials(secured.logins(secured.add_user()), driver)
    for name, certificate in certificates.items():
        expected = (SERVED if name == "valid" else REJECTED,) * 2
        assert secured.outcome(driver, login._replace(certificate=certificate)) == expected, name


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["simple", "jwt"])
def test_a_token_expires_but_a_password_does_not(tmp_path: Path, kind: str) -> None:
    ttl_s = 5
    flag = (
        f"{token_kinds.flags(kind)[0]},ttl={ttl_s}s"
        if kind == "jwt"
        else f"--auth-token-ttl={ttl_s}"
    )
    with secured_member(tmp_path, kind, flag) as secured:
        user, used = secured.add_user(), []
        for driver in WITH_LOGINS:
            logins = {
                "token": Credential(token=secured.log_in(user)),
                "password": Credential(user, "secret"),
            }
            used += [(driver, each, logins[each]) for each in logins if each in driver.logins]
            for each in logins.keys() & driver.logins:
                assert secured.outcome(driver, logins[each]) == (SERVED, SERVED), (driver, each)
        time.sleep(ttl_s + 1)  # polling would extend a simple token
        for driver, each, credential in used:
            expected = SERVED if each == "password" else REJECTED
            assert secured.outcome(driver, credential) == (expected, expected), (driver, each)


def test_the_audit_log_names_the_user_of_each_change_and_denial(secured: Secured) -> None:
    def write(driver: type[Driver], credential: Credential) -> None:
        driver(secured.member, credential).write(new_name())

    results = {"all": {"kind": "change", "result": "ok"}, "": {"result": "denied"}}
    # The drivers of one API need different users, so that their lines are distinct.
    by_api: dict[str, list[type[Driver]]] = {}
    for driver in WITH_LOGINS:
        by_api.setdefault(driver.api, []).append(driver)
    groups = [list(filter(None, each)) for each in zip_longest(*by_api.values())]
    # All users come first, because adding one outdates every JWT.
    added = [(group, role, secured.add_user(role)) for group in groups for role in results]
    cases, tokens = [], []
    for group, role, user in added:
        logins = secured.logins(user)
        tokens += [logins.token, logins.long_lived]
        for driver in group:
            for kind, credential in secured.credentials(logins, driver):
                line = {"api": driver.api, "user": user, "auth": AUDITED_AS.get(kind, kind)}
                cases.append((partial(write, driver, credential), line | results[role]))
    secured.expect_audit_lines(cases)
    text = json.dumps(secured.member.audit_lines())
    assert [each for each in ('"secret"', *tokens) if each in text] == []


# ---- every declaration ---------------------------------------------------------------------------


def invalid_credentials(secured: Secured) -> dict[str, Credential]:
    """Returns credentials that once belonged to an administrator, and some that never did."""
    user, deleted = secured.add_user("root"), secured.add_user("root")
    found = {
        "revoked token": Credential(token=secured.root.call(users.token_create(user, user))),
        "outdated token": Credential(token=secured.log_in(user)),
        "deleted user's token": Credential(token=secured.log_in(deleted)),
        "deleted user's certificate": Credential(certificate=secured.ca.issue(deleted)),
        "wrong token": Credential(token="wrong"),
        "missing credential": ANONYMOUS,
    }
    secured.root.call(users.token_revoke(user))
    secured.root.call(users.user_passwd(user, "another"))
    secured.root.call(users.user_delete(deleted))
    return found


def request_for(path: str) -> bytes:
    """Sets the text fields, so that more requests pass validation and reach a permission check."""
    try:
        request = message_types(path)[0]()
    except KeyError:  # not defined in protos/
        return b""
    for field in request.DESCRIPTOR.fields:
        if field.type == field.TYPE_STRING and not field.is_repeated:
            setattr(request, field.name, "default")
    return request.SerializeToString()


def test_every_rpc_rejects_an_invalid_credential(secured: Secured) -> None:
    def outcome(path: str, credential: Credential) -> str:
        method, token = secured.member.channel(credential).unary_stream(path), credential.token
        try:
            list(method(request_for(path), TIMEOUT_S, [("token", token)] if token else []))
        except grpc.RpcError as error:
            return REJECTED if drivers.is_denial(error.details()) else error.details()
        return SERVED

    root = Credential(token=secured.root.call(users.token_create(new_name(), "root")))
    credentials, accepted = invalid_credentials(secured), []
    outcome_for_root = cache(lambda path: outcome(path, root))

    def check(path: str, kind: str) -> None:
        found = outcome(path, credentials[kind])
        if (RPCS[path], kind, secured.login_kind) == ("failover", "outdated token", "jwt"):
            assert found == SERVED, "a change to any user would interrupt a proxy's traffic"
        # An RPC may validate first. Then an administrator gets the same error.
        elif found == SERVED or (found != REJECTED and found != outcome_for_root(path)):
            accepted.append(f"{path} ({kind}): {found}")

    protected = [path for path, rule in RPCS.items() if rule != "open"]
    # This comes first, because the other denials exceed the audit log's rate limit.
    secured.expect_audit_lines(
        [
            (
                partial(check, path, "wrong token"),
                {"operation": path.rpartition(".")[2], "result": "denied"},
            )
            for path in protected
        ]
    )
    for path in protected:
        for kind, credential in credentials.items():
            is_allowed = RPCS[path] == "optional_auth" and credential is ANONYMOUS
            if kind != "wrong token" and not is_allowed:
                check(path, kind)
    assert not accepted, "\n".join(accepted)


def test_every_route_of_the_http_api_rejects_an_invalid_credential(secured: Secured) -> None:
    """The table includes the routes that other extensions contribute."""
    for credential in invalid_credentials(secured).values():
        client = drivers.HttpApi(secured.member, credential)
        with client.one_connection():
            for route in (each for each in ROUTES if not each.is_open):
                with pytest.raises(DeniedError):
                    client.send(route.method, BASE + re.sub(r"{\w+}", "web", route.path))


def test_ports_without_authentication_reveal_no_record(secured: Secured) -> None:
    """The user in --dns-user has no permissions."""
    server = secured.member.server
    for driver in (each for each in DRIVERS if not each.logins):
        with suppress(DeniedError):
            assert not driver(secured.member).read(secured.records[driver])
    key = base64.b64encode(secured.records[drivers.Keys].encode()).decode()
    for port in (server.http_port, server.peer_port):
        for request in (("GET", "/metrics"), ("POST", "/v3/kv/range", json.dumps({"key": key}))):
            connection, text = http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S), b""
            with closing(connection), suppress(ConnectionError, http.client.HTTPException):
                connection.request(*request)
                text = connection.getresponse().read()
            assert VALUE.encode() not in text
            assert base64.b64encode(VALUE.encode()) not in text


# ---- lists and streams ---------------------------------------------------------------------------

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
PORTS = {"http": HTTP, "dns": DNS} | {
    each: f"listen-{each}" for each in ("eureka", "consul", "zookeeper")
}


class Lists:
    """Requests every list of the APIs, on a member with a service and a key named `web`."""

    def __init__(self, member: Member) -> None:
        self.ports = {api: member.ports[flag] for api, flag in PORTS.items()}
        self.channel = member.channel()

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


@pytest.fixture
def lists(secured: Secured) -> Lists:
    return Lists(secured.member)


def test_every_list_is_complete_or_rejected(secured: Secured, lists: Lists) -> None:
    def credentials(logins: Logins) -> list[tuple[str, Credential]]:
        found = secured.credentials(logins, drivers.HttpApi)
        return [each for each in found if each[0] != "certificate"]

    def outcomes(credential: Credential) -> dict[str, str]:
        user, password, token, _ = credential
        return lists.by_token(token) if token else lists.by_password(user, password)

    secured.check_changes(credentials, outcomes)


def test_no_request_with_a_password_fails_while_other_users_change(
    secured: Secured, lists: Lists
) -> None:
    authorization, done = basic(secured.add_user(), "secret"), Event()
    instance = {"instanceId": "1", "app": "PAY", "hostName": "pay", "ipAddr": "10.0.0.1"}
    body = {"instance": {**instance, "dataCenterInfo": {"@class": "MyInfo", "name": "MyOwn"}}}

    def add_users() -> None:
        while not done.is_set():
            secured.add_user()

    outcomes: Counter[str] = Counter()
    with ThreadPoolExecutor() as threads:
        adding = threads.submit(add_users)
        try:
            for _ in range(20):
                outcomes[lists.send("eureka", "/eureka/apps/PAY", authorization, "POST", body)] += 1
                outcomes[lists.send("eureka", "/eureka/apps/PAY/1", authorization, "PUT")] += 1
                outcomes[lists.send("eureka", "/eureka/apps", authorization)] += 1
                outcomes[lists.send("http", "/api/v1/services", authorization)] += 1
        finally:
            done.set()
        adding.result()
    assert outcomes == {SERVED: 80}


def test_revocation_closes_only_the_streams_of_that_token(secured: Secured, lists: Lists) -> None:
    user = secured.add_user()
    old, new = (secured.root.call(users.token_create(f"{user}-{n}", user)) for n in (1, 2))
    watch = registry_pb2.WatchRequest(service={"service": user})
    key_watch = rpc_pb2.WatchRequest(create_request={"key": user.encode()})
    requests = {REGISTRY + "Watch": watch, "/etcdserverpb.Watch/Watch": key_watch, ADS: ENDPOINTS}
    revoked, valid = (
        [lists.open(path, request, token) for path, request in requests.items()]
        for token in (old, new)
    )
    for call in (*revoked, *valid):
        next(call)
    secured.root.call(users.token_revoke(f"{user}-1"))
    secured.root.put(user, "value")
    with secured.root.registry.register(user, id="1", address=ADDRESS, port=80, ttl=600):
        for call in revoked:
            with pytest.raises(grpc.RpcError, match="invalid auth token"):
                next(call)
        assert next(valid[0])
        assert next(valid[1])
        assert valid[2].is_active()
    for call in valid:
        call.cancel()


def test_dns_rejects_queries_once_its_user_is_deleted(secured: Secured, lists: Lists) -> None:
    def rcode() -> int:
        query = make_query("web.service.consul", "A")
        return dns.query.tcp(query, "127.0.0.1", 30, lists.ports["dns"]).rcode()

    secured.root.call(users.user_grant_role("dns", "all"))
    secured.add_user()
    assert rcode() == rcode() == dns.rcode.NOERROR
    secured.root.call(users.user_delete("dns"))
    assert rcode() == dns.rcode.REFUSED
    secured.root.call(users.user_add("dns", None))
