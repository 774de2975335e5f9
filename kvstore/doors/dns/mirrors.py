"""On-demand cache of services in other datacenters.

A service is fetched on its first query, then watched with blocking queries while it is in use, and
evicted once idle. A service without instances is cached only briefly. While a datacenter is
unreachable, stale data is served for a few minutes.

Results of remote prepared queries are cached in the same way, but are polled because they do not
support blocking.

Consul's `/v1/health/service/<name>` returns a list with one element per instance:

    {"Node": {"Node": "n1", "Address": "10.2.0.1", …},
     "Service": {"ID": "web-1", "Address": "", "Port": 80, "Weights": {"Passing": 1, …}, …},
     "Checks": [{"Status": "passing", …}, …]}

`/v1/query/<name>/execute` wraps the same list:

    {"Service": "web", "Nodes": […], "DNS": {"TTL": "10s"}, …}

The list can be long, so it is parsed incrementally to avoid blocking the event loop.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from itertools import count
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import quote

from kvstore.doors.datacenters.remote import Remote
from kvstore.doors.dns import limits
from kvstore.doors.dns.limits import AFAR_INSTANCES_MAX
from kvstore.doors.dns.query_execution import NODE_META
from kvstore.doors.dns.reverse import Run
from kvstore.model.instances import Instance, Status
from kvstore.model.limits import WEIGHT_MAX
from kvstore.model.names import ServiceName
from kvstore.model.prepared_queries import ttl_s_of

__all__ = ("Basis", "Found", "Mirror", "Mirrors", "read_found", "read_instances")

T = TypeVar("T")
_LOG = logging.getLogger(__name__)
_versions: Final = count(1)


class _Refused(ValueError):  # noqa: N818
    """A remote datacenter returned an error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"service lookup was rejected ({status}: {text})")
        self.status = status


class Found(NamedTuple):
    """The result of a remote prepared query, without its instances."""

    service: str = ""
    """The service name as written in the query, or "" if the query does not exist."""
    ttl_s: int | None = None
    """The query's DNS TTL, or None if it sets none."""


class Mirror:
    """Cache entry for a remote service or prepared query."""

    __slots__ = (
        "asked_at",
        "found",
        "instances",
        "is_fresh",
        "name",
        "remote",
        "task",
        "version",
        "waits",
    )

    def __init__(self, remote: Remote, name: ServiceName, found: Found | None = None) -> None:
        self.remote = remote
        self.name = name
        """Name of the service or prepared query."""
        self.found = found
        """The prepared query's result, or None if this entry is a service."""
        self.instances: Sequence[Instance] | None = None
        """The routable instances, or None if unknown."""
        self.is_fresh = True
        """False if the data is stale because the datacenter is unreachable."""
        self.waits: list[Callable[[], None]] | None = []
        """Callbacks of queries waiting for the first fetch. None once it has completed or the wait
        has timed out."""
        self.version = next(_versions)
        """Changes whenever answers built from this entry may change."""
        self.asked_at = 0.0
        self.task: asyncio.Task[None] | None = None

    def tell(
        self,
        instances: Sequence[Instance] | None,
        found: Found | None = None,
        *,
        is_fresh: bool = True,
    ) -> None:
        """Updates the entry, and its version if anything changed."""
        news = instances, found or self.found, is_fresh
        if news != (self.instances, self.found, self.is_fresh):
            self.instances, self.found, self.is_fresh = news
            self.version = next(_versions)


@dataclass(frozen=True, slots=True)
class Basis:
    """The cached state on which an answer from other datacenters depends."""

    mirrors: Sequence[Mirror]
    service: ServiceName | None = None
    """The local service, if the answer is valid only while it has no healthy instance."""


class Mirrors:
    """One member's cache of remote services. Look up entries with `ask`, and call `stop` at
    shutdown."""

    def __init__(
        self, remotes: Mapping[str, Remote], run: Run, spend: Callable[[float], None]
    ) -> None:
        """`run` executes a long job in steps, and `spend` charges time to the DNS budget."""
        self.remotes = {name.lower(): remote for name, remote in remotes.items()}
        """Remote datacenters by DNS label."""
        self._run = run
        self._spend = spend
        self._mirrors: dict[tuple[str, ServiceName, bool], Mirror] = {}
        self._followed: Counter[str] = Counter()
        self._followed_instances = 0
        self._waiting = 0
        self._complaints: dict[str, str] = {}

    @property
    def followed(self) -> Mapping[str, int]:
        """Number of watched services by datacenter."""
        return {each.name: self._followed[each.name] for each in self.remotes.values()}

    def ask(self, remote: Remote, name: ServiceName, *, is_query: bool = False) -> Mirror:
        """Returns the entry for a service or prepared query, and starts fetching it if it is
        new."""
        key = remote.name, name, is_query
        mirror = self._mirrors.get(key)
        if mirror is None:
            mirror = Mirror(remote, name, Found() if is_query else None)
            brief = len(self._mirrors) - self._followed.total()
            if remote.is_away or brief >= limits.AFAR_BRIEF_MAX:
                if remote.is_away:
                    remote.look_again()
                mirror.waits = None
                return mirror
            self._mirrors[key] = mirror
            self._spend(limits.AFAR_COST_S)
            loop = asyncio.get_running_loop()
            mirror.task = loop.create_task(self._follow(mirror))
            loop.call_later(limits.AFAR_FIRST_S, self._wake, mirror)
        return self.touch(mirror)

    def touch(self, mirror: Mirror) -> Mirror:
        """Marks the entry as recently used."""
        mirror.asked_at = asyncio.get_running_loop().time()
        return mirror

    def wait(self, mirror: Mirror, then: Callable[[], None]) -> None:
        """Calls `then` when the first fetch completes or the wait times out."""
        assert mirror.waits is not None
        self._waiting += 1
        mirror.waits.append(then)

    @property
    def is_full(self) -> bool:
        """Whether the limit on waiting queries has been reached."""
        return self._waiting >= limits.AFAR_WAITING_MAX

    def stop(self) -> None:
        """Cancels all watches and clears the cache."""
        for mirror in list(self._mirrors.values()):
            if mirror.task is not None:
                mirror.task.cancel()
        self._mirrors.clear()

    # ---- watching a service --------------------------------------------------------------

    async def _follow(self, mirror: Mirror) -> None:
        """Keeps an entry up to date for as long as it is in use."""
        loop = asyncio.get_running_loop()
        index = 0
        heard_at = loop.time()
        counted = -1
        """This entry's contribution to the total of watched instances, or -1 if it is not
        watched."""
        try:
            while loop.time() - mirror.asked_at < limits.AFAR_QUIET_S:
                try:
                    index, instances, found = await self._fetch(mirror, index)
                except (OSError, ValueError) as error:
                    if not mirror.remote.is_away:
                        self._complain(mirror, str(error))
                    index = 0
                    if mirror.instances is None or (loop.time() - heard_at > limits.AFAR_KNOWN_S):
                        mirror.tell(None)
                        break
                    mirror.tell(mirror.instances, is_fresh=False)
                    self._wake(mirror)
                    await asyncio.sleep(limits.AFAR_RETRY_S)
                    continue
                heard_at = loop.time()
                self._complaints.pop(mirror.remote.name, None)
                mirror.tell(instances, found)
                self._wake(mirror)
                if counted < 0:
                    can_follow = index or mirror.found is not None
                    if not can_follow or not self._has_room(mirror, instances):
                        break
                    self._followed[mirror.remote.name] += 1
                    counted = 0
                self._followed_instances += len(instances) - counted
                counted = len(instances)
                await asyncio.sleep(
                    limits.AFAR_PAUSE_S if mirror.found is None else limits.AFAR_BRIEF_S
                )
            else:
                return
            self._wake(mirror)
            await asyncio.sleep(limits.AFAR_BRIEF_S)
        finally:
            if counted >= 0:
                self._followed[mirror.remote.name] -= 1
                self._followed_instances -= counted
            self._mirrors.pop((mirror.remote.name, mirror.name, mirror.found is not None), None)
            # Cached responses still refer to the entry. Invalidate them and release the instances.
            mirror.instances = None
            mirror.version = next(_versions)

    def _has_room(self, mirror: Mirror, instances: Sequence[Instance]) -> bool:
        """Returns whether the service has instances and can be watched within the limits."""
        return (
            bool(instances)
            and self._followed[mirror.remote.name] < limits.AFAR_FOLLOWED_MAX
            and self._followed_instances + len(instances) <= limits.AFAR_FOLLOWED_INSTANCES_MAX
        )

    async def _fetch(
        self, mirror: Mirror, index: int
    ) -> tuple[int, Sequence[Instance], Found | None]:
        """Blocks until the index changes, then returns it with the instances. Prepared queries
        return immediately with index 0.

        Raises OSError, or ValueError for an invalid response.
        """
        name = quote(mirror.name.service, safe="")
        if mirror.found is not None:
            path = f"query/{name}/execute?limit={limits.AFAR_INSTANCES_MAX}&"
            try:
                _, body = await self._ask(mirror.remote, path, limits.AFAR_PATIENCE_S)
            except _Refused as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
                return 0, (), Found()
            found, instances = await self._last(read_found(body, mirror.name))
            return 0, _in_order(instances), found
        path, patience_s = f"health/service/{name}?", limits.AFAR_PATIENCE_S
        if index:
            path += f"index={index}&wait={limits.AFAR_WAIT_S}s&"
            patience_s = limits.AFAR_WAIT_S * 1.1 + limits.AFAR_FIRST_S
        told, body = await self._ask(mirror.remote, path, patience_s)
        instances = await self._last(read_instances(body, mirror.name))
        text = told.get("x-consul-index", "")
        newest = int(text) if text.isascii() and text.isdigit() and len(text) <= 20 else 0
        return newest if newest >= index else 0, _in_order(instances), None

    async def _ask(
        self, remote: Remote, path: str, patience_s: float
    ) -> tuple[Mapping[str, str], bytes]:
        """Sends a GET and returns the response headers and body. Raises OSError or `_Refused`."""
        token = await remote.token()
        headers = {"X-Consul-Token": token} if token else {}
        target = f"/v1/{path}dc={remote.name}&stale="
        async with remote.ask("GET", target, headers, patience_s=patience_s) as connection:
            status, told = await connection.head()
            body = await connection.body(limits.AFAR_BYTES_MAX)
        if status != HTTPStatus.OK:
            raise _Refused(status, body[:200].decode("utf-8", "replace"))
        return told, body

    async def _last(self, reading: Iterator[T]) -> T:
        """Runs an iterator as a background job and returns the last value that it yields."""
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def steps() -> Iterator[None]:
            try:
                for last in reading:  # noqa: B007 - only the last value is needed
                    yield
            except ValueError as error:
                if not done.done():
                    done.set_exception(error)
            else:
                if not done.done():
                    done.set_result(last)

        self._run(steps())
        return await done

    def _complain(self, mirror: Mirror, text: str) -> None:
        """Logs an error unless it repeats the previous one for this datacenter."""
        remote = mirror.remote
        if self._complaints.get(remote.name) != text:
            self._complaints[remote.name] = text
            _LOG.warning("DNS lookup in datacenter %s failed: %s", remote.name, text)

    def _wake(self, mirror: Mirror) -> None:
        """Resumes the queries that are waiting for this entry."""
        waits, mirror.waits = mirror.waits, None
        if waits:
            self._run(self._answer(waits))

    def _answer(self, waits: Sequence[Callable[[], None]]) -> Iterator[None]:
        for then in waits:
            self._waiting -= 1
            then()
            yield


# ---- parsing Consul responses --------------------------------------------------------------------


_DECODER: Final = json.JSONDecoder()
_SPACE: Final = re.compile(r"[ \t\r\n]*")
_PORT_MAX: Final = 65_535


def read_instances(body: bytes, service: ServiceName) -> Iterator[list[Instance]]:
    """Parses the routable instances, up to the limit, and yields the list so far after each step.

    Raises ValueError if the body is not a JSON list.
    """
    text = body.decode("utf-8", "replace")
    found: list[Instance] = []
    at = _after_space(text, 0)
    if not text.startswith("null", at):
        for _ in _read_list(text, at, found, lambda each: _instance(each, service)):
            yield found
    yield found


def read_found(body: bytes, query: ServiceName) -> Iterator[tuple[Found, list[Instance]]]:
    """Parses a prepared query's result in steps. The last value yielded is complete.

    Raises ValueError if the body is not a JSON object.
    """
    text = body.decode("utf-8", "replace")
    instances: list[Instance] = []
    told: dict[str, Any] = {}
    at = _after(text, 0, "{")
    while not text.startswith("}", at):
        name, at = _value(text, at)
        at = _after(text, at, ":")
        if name == "Nodes" and text.startswith("[", at):
            reading = _read_list(text, at, instances, lambda each: _instance(each, query, True))
            for at in reading:  # noqa: B007 - the last value is the end of the list
                yield Found(), instances
        else:
            value, at = _value(text, at)
            told[_text(name)] = value
        at = _next(text, at, "}")
    ttl = _text(_object(told.get("DNS")).get("TTL"))
    yield Found(_text(told.get("Service")), ttl_s_of({"DNS": {"TTL": ttl}})), instances


def _read_list(
    text: str, at: int, found: list[Instance], read: Callable[[Any], Instance | None]
) -> Iterator[int]:
    """Appends the instances in a JSON list to `found`, yielding the position after each. Raises
    ValueError."""
    at = _after(text, at, "[")
    while not text.startswith("]", at):
        element, at = _value(text, at)
        instance = read(element)
        if instance is not None and len(found) < AFAR_INSTANCES_MAX:
            found.append(instance)
        at = _next(text, at, "]")
        yield at
    yield at + 1


def _value(text: str, at: int) -> tuple[Any, int]:
    try:
        return _DECODER.raw_decode(text, at)
    except RecursionError:
        raise ValueError("response is nested too deeply") from None


def _after(text: str, at: int, sign: str) -> int:
    """Consumes the required character `sign` and returns the position of the next token."""
    at = _after_space(text, at)
    if not text.startswith(sign, at):
        raise ValueError(f"invalid JSON in response: expected {sign} at position {at}")
    return _after_space(text, at + 1)


def _next(text: str, at: int, end: str) -> int:
    """Returns the position of the next element, or of the closing character `end`."""
    at = _after_space(text, at)
    return at if text.startswith(end, at) else _after(text, at, ",")


def _after_space(text: str, at: int) -> int:
    found = _SPACE.match(text, at)
    assert found is not None
    return found.end()


def _in_order(instances: list[Instance]) -> list[Instance]:
    """Sorts instances so that equal sets compare equal."""
    return sorted(instances, key=lambda each: (each.address, each.id))


def _instance(element: Any, service: ServiceName, suits: bool = False) -> Instance | None:
    """Parses one instance. Returns None if it is invalid or not routable.

    With `suits`, the instance is routable regardless of its checks.
    """
    told = _object(_object(element).get("Service"))
    node = _object(_object(element).get("Node"))
    status = _status(_object(element).get("Checks")) or (Status.UP if suits else None)
    address = _text(told.get("Address")) or _text(node.get("Address"))
    if status is None or not address:
        return None
    weights = _object(told.get("Weights"))
    weight = weights.get("Passing" if status is Status.UP else "Warning", 1)
    port = told.get("Port")
    tags = told.get("Tags")
    node_meta = _texts(node.get("Meta"))
    return Instance(
        namespace=service.namespace,
        service=service.service,
        id=_text(told.get("ID")),
        address=address,
        ports={"main": port if type(port) is int and 0 < port <= _PORT_MAX else 0},
        weight=min(max(weight, 0), WEIGHT_MAX) if type(weight) is int else 1,
        tags=tuple(map(_text, tags)) if isinstance(tags, list) else (),
        metadata=_texts(told.get("Meta")),
        reported=status,
        extra={NODE_META: node_meta} if node_meta else {},
    )


def _object(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _texts(value: Any) -> dict[str, str]:
    return {name: _text(each) for name, each in _object(value).items()}


def _text(value: Any) -> str:
    """Returns a JSON string with unpaired surrogates replaced, or "" for any other type."""
    return value.encode("utf-8", "replace").decode() if isinstance(value, str) else ""


def _status(checks: Any) -> Status | None:
    """Returns the worst status of the checks, or None if any is critical."""
    words = (
        {_object(check).get("Status") for check in checks} if isinstance(checks, list) else set()
    )
    if not words <= {"passing", "warning"}:
        return None
    return Status.DEGRADED if "warning" in words else Status.UP
