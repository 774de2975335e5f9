"""What an application does through each API, and the errors with which quotas stop it."""

from __future__ import annotations

import base64
import json
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from itertools import count
from select import select
from typing import Any, ClassVar, Final
from urllib.parse import unquote

from kvstore import client as clients
from kvstore.client import quotas
from tests.process.teams.users import SharedMember, User
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.extensions.eureka.eureka import record

QUOTA_EXCEEDED: Final = -125
THROTTLED: Final = -127
_numbers = count()


class RejectedError(Exception):
    """A request has failed with its protocol's `code` and this `text`."""

    def __init__(self, code: object, text: str) -> None:
        super().__init__(code, text)
        self.code, self.text = code, text


class Api(ABC):
    """One team's application. What it leaves open is closed with `stack`."""

    quota_code: ClassVar[object] = 429
    rate_code: ClassVar[object] = 429

    def __init__(self, member: SharedMember, name: str, user: User, stack: ExitStack) -> None:
        self.member, self.name, self.user, self.stack = member, name, user, stack
        self.prefix = f"/namespaces/{name}/"
        self._client = stack.enter_context(user.client())

    def watches(self) -> int:
        """Returns the number of the team's watches."""
        (row,) = self._client.call(quotas.usage(user=self.name))
        return row.used["watches"]

    def write(self) -> str:
        """Stores a new record, and returns its name."""
        self.put(name := f"{self.name}-{next(_numbers)}")
        return name

    @abstractmethod
    def put(self, name: str) -> None: ...

    @abstractmethod
    def read(self, name: str) -> None: ...

    @abstractmethod
    def delete(self, name: str) -> None: ...

    @abstractmethod
    def grant(self) -> Any:
        """Creates something that has a lease."""

    @abstractmethod
    def renew(self, lease: Any) -> None:
        """Renews the result of `grant`, and reports its health if it has any."""

    @abstractmethod
    def revoke(self, lease: Any) -> None: ...


class Grpc(Api):
    quota_code = clients.QuotaExceededError
    rate_code = clients.TooManyRequestsError

    @contextmanager
    def _calling(self) -> Iterator[clients.Client]:
        try:
            yield self._client
        except (clients.QuotaExceededError, clients.TooManyRequestsError) as error:
            raise RejectedError(type(error), f"{error} {error.detail}") from None

    def put(self, name: str) -> None:
        with self._calling() as client:
            client.put(self.prefix + name, "value")

    def read(self, name: str) -> None:
        with self._calling() as client:
            client.get(self.prefix + name, timeout=1.5)

    def delete(self, name: str) -> None:
        assert self._client.txn().then(clients.Delete(self.prefix + name)).commit().succeeded

    def grant(self) -> int:
        with self._calling() as client:
            return client.lease_grant(600).id

    def renew(self, lease: int) -> None:
        assert self._client.keep_alive_once(lease).ttl_s == 600

    def revoke(self, lease: int) -> None:
        self._client.lease_revoke(lease)

    def watch(self, name: str) -> None:
        try:
            self.stack.enter_context(self._client.watch(self.prefix + name))
        except clients.KvError as error:
            raise RejectedError(self.quota_code, str(error)) from None


class HttpApi(Api):
    listener: ClassVar[str] = ""

    def open(self, stack: ExitStack, method: str, path: str, body: Any = None) -> Any:
        """Returns a successful response."""
        port = self.member.ports.get(self.listener, 0)
        response = stack.enter_context(self.user.request(method, path, body, port))
        if response.status >= 300:
            detail = unquote(response.headers.get("kvstore-detail", ""))
            raise RejectedError(response.status, f"{response.read().decode()} {detail}")
        return response

    def send(self, method: str, path: str, body: Any = None) -> bytes:
        with ExitStack() as stack:
            return self.open(stack, method, path, body).read()


class Json(HttpApi):
    rate_code = 500  # as from etcd

    def _key(self, name: str) -> dict[str, str]:
        return {"key": base64.b64encode(f"{self.prefix}{name}".encode()).decode()}

    def put(self, name: str) -> None:
        self.send("POST", "/v3/kv/put", self._key(name))

    def read(self, name: str) -> None:
        self.send("POST", "/v3/kv/range", self._key(name))

    def delete(self, name: str) -> None:
        assert b'"deleted"' in self.send("POST", "/v3/kv/deleterange", self._key(name))

    def grant(self) -> str:
        return json.loads(self.send("POST", "/v3/lease/grant", {"TTL": 600}))["ID"]

    def renew(self, lease: str) -> None:
        assert b'"TTL"' in self.send("POST", "/v3/lease/keepalive", {"ID": lease})

    def revoke(self, lease: str) -> None:
        self.send("POST", "/v3/lease/revoke", {"ID": lease})

    def watch(self, name: str) -> None:
        stream = self.open(self.stack, "POST", "/v3/watch", {"create_request": self._key(name)})
        result = json.loads(stream.readline())["result"]
        if result.get("canceled"):  # The stream itself has succeeded.
            raise RejectedError(self.quota_code, result["cancel_reason"])


class WebUi(HttpApi):
    def put(self, name: str) -> None:
        self.send("PUT", f"/api/v1/keys/{self.prefix}{name}", "value")

    def read(self, name: str) -> None:
        self.send("GET", f"/api/v1/keys/{self.prefix}{name}")

    def delete(self, name: str) -> None:
        self.send("DELETE", f"/api/v1/keys/{self.prefix}{name}")

    def _instances(self, rest: str = "") -> str:
        return f"/api/v1/services/web/instances{rest}?namespace={self.name}"

    def grant(self) -> str:
        instance = {"id": f"i{next(_numbers)}", "address": "10.0.0.1:80", "ttl_s": 600}
        self.send("POST", self._instances(), instance)
        return instance["id"]

    def renew(self, lease: str) -> None:
        self.send("PUT", self._instances(f"/{lease}/heartbeat"))
        status = {"reported": "DOWN", "reason": "the disk is full"}
        self.send("POST", self._instances(f"/{lease}/status"), status)

    def revoke(self, lease: str) -> None:
        assert json.loads(self.send("DELETE", self._instances(f"/{lease}")))["existed"]

    def watch(self, name: str) -> None:
        self.open(self.stack, "GET", f"/api/v1/events?keys={self.prefix}{name}")


class ConsulKeys(HttpApi):
    listener = "consul"

    def put(self, name: str) -> None:
        assert json.loads(self.send("PUT", f"/v1/kv/{self.name}/{name}", "value"))

    def read(self, name: str) -> None:
        self.send("GET", f"/v1/kv/{self.name}/{name}")

    def delete(self, name: str) -> None:
        self.send("PUT", "/v1/txn", [{"KV": {"Verb": "delete", "Key": f"{self.name}/{name}"}}])

    def grant(self) -> str:
        return json.loads(self.send("PUT", "/v1/session/create", {"TTL": "600s"}))["ID"]

    def renew(self, lease: str) -> None:
        self.send("PUT", f"/v1/session/renew/{lease}")

    def revoke(self, lease: str) -> None:
        self.send("PUT", f"/v1/session/destroy/{lease}")

    def watch(self, name: str) -> None:
        """Starts a blocking query. All of them are equivalent, and so share one wait."""
        path = f"/v1/kv/{self.name}/{name}"
        index = json.loads(self.send("GET", path))[0]["ModifyIndex"]
        before = self.watches()
        address = "127.0.0.1", self.member.ports[self.listener]
        connection = self.stack.enter_context(closing(HTTPConnection(*address, timeout=30)))
        connection.request(
            "GET", f"{path}?index={index}", None, {"X-Consul-Token": self.user.token}
        )
        until(lambda: self.watches() > before or select([connection.sock], [], [], 0)[0])
        if self.watches() == before:
            with connection.getresponse() as response:
                raise RejectedError(response.status, response.read().decode())


class ConsulServices(HttpApi):
    listener = "consul"

    def put(self, name: str) -> None:
        self._register(name)

    def _register(self, name: str, **fields: Any) -> None:
        service = {"Name": self.name, "ID": name, "Address": "10.0.0.1", "Port": 80, **fields}
        self.send("PUT", "/v1/agent/service/register", service)

    def read(self, name: str) -> None:
        self.send("GET", f"/v1/health/service/{self.name}")

    def delete(self, name: str) -> None:
        self.send("PUT", f"/v1/agent/service/deregister/{name}")

    def grant(self) -> str:
        name = f"{self.name}-{next(_numbers)}"
        self._register(name, Check={"CheckID": name, "TTL": "600s"})
        return name

    def renew(self, lease: str) -> None:
        for status in ("pass", "fail"):
            self.send("PUT", f"/v1/agent/check/{status}/{lease}?note=the+disk+is+full")

    revoke = delete


class Eureka(HttpApi):
    listener = "eureka"

    def put(self, name: str, status: str = "UP") -> None:
        instance = record(self.name.upper(), name, status=status)
        self.send("POST", f"/eureka/apps/{self.name}", {"instance": instance})

    def read(self, name: str) -> None:
        self.send("GET", f"/eureka/apps/{self.name}/{name}")

    def delete(self, name: str) -> None:
        self.send("DELETE", f"/eureka/apps/{self.name}/{name}")

    def grant(self) -> str:
        return self.write()

    def renew(self, lease: str) -> None:
        path = f"/eureka/apps/{self.name}/{lease}"
        self.send("PUT", path)
        self.put(lease, "DOWN")
        self.send("PUT", f"{path}/status?value=OUT_OF_SERVICE")
        self.send("DELETE", f"{path}/status?value=UP")

    revoke = delete


def _close(session: RawZooKeeper) -> None:
    """Ends a session unless it has ended, so that its lease does not expire during a later test."""
    with suppress(ConnectionError):
        session.call(zk.CLOSE)


class ZooKeeper(Api):
    quota_code = QUOTA_EXCEEDED
    rate_code = THROTTLED
    _session: RawZooKeeper | None = None

    def connect(self) -> RawZooKeeper:
        session = self.stack.enter_context(RawZooKeeper(self.member.ports["zookeeper"]))
        self.stack.callback(_close, session)
        assert not session.log_in(f"{self.name}:{self.user.token}")
        return session

    def call(self, request: bytes, session: RawZooKeeper | None = None) -> None:
        if session is None:
            session = self._session = self._session or self.connect()
        if error := session.call(request).error:
            raise RejectedError(error, "")

    def put(self, name: str) -> None:
        self.call(zk.create(f"/{name}"))

    def read(self, name: str) -> None:
        self.call(zk.get_data(f"/{name}"))

    def delete(self, name: str) -> None:
        self.call(zk.delete(f"/{name}"))

    def grant(self) -> RawZooKeeper:
        self.call(zk.exists("/"), session := self.connect())
        return session

    def renew(self, lease: RawZooKeeper) -> None:
        self.call(zk.PING, lease)

    def revoke(self, lease: RawZooKeeper) -> None:
        self.call(zk.CLOSE, lease)

    def watch(self, name: str) -> None:
        self.call(zk.add_persistent_watch(f"/{name}/{next(_numbers)}"))
