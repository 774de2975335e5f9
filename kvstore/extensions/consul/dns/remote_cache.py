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
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from itertools import count
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.metrics import by_label
from kvstore.base.parsing.go_values import as_object
from kvstore.base.supervisor import Supervisor
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.dns.prepared_queries import NODE_META
from kvstore.extensions.consul.federation.remote import RemoteDatacenter, has_leader
from kvstore.extensions.consul.model.prepared_queries import ttl_s_of
from kvstore.frontends.dns.limits import ANSWER_INSTANCES_MAX
from kvstore.model.fields import ServiceName, Status
from kvstore.model.instances import Instance
from kvstore.model.limits import WEIGHT_MAX
from kvstore.registry.catalog_indexer import Run

_LOG = logging.getLogger(__name__)
_versions: Final = count(1)


class _RemoteStatusError(ValueError):
    """A remote datacenter returned an error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"service lookup was rejected ({status}: {text})")
        self.status = status


class RemoteQueryResult(NamedTuple):
    """The result of a remote prepared query, without its instances."""

    service: str = ""
    """The service name as written in the query, or "" if the query does not exist."""
    ttl_s: int | None = None
    """The query's DNS TTL, or None if it sets none."""


@dataclass(slots=True, eq=False)
class RemoteService:
    """Cache entry for a remote service or prepared query."""

    remote: RemoteDatacenter
    name: ServiceName
    """Name of the service or prepared query."""
    query_result: RemoteQueryResult | None = None
    """The prepared query's result, or None if this entry is a service."""
    instances: Sequence[Instance] | None = None
    """The routable instances, or None if unknown."""
    is_fresh: bool = True
    """False if the data is stale because the datacenter is unreachable."""
    waiters: list[Callable[[], None]] | None = field(default_factory=list)
    """Callbacks of queries waiting for the first fetch. None once it has completed or the wait has
    timed out."""
    version: int = field(default_factory=lambda: next(_versions))
    """Changes whenever answers built from this entry may change."""
    used_at: float = 0.0

    def current_version(self) -> int:
        """Returns `version`, and marks the entry as recently used."""
        self.used_at = asyncio.get_running_loop().time()
        return self.version

    def update(
        self,
        instances: Sequence[Instance] | None,
        query_result: RemoteQueryResult | None = None,
        *,
        is_fresh: bool = True,
    ) -> None:
        """Updates the entry, and its version if anything changed."""
        state = instances, query_result or self.query_result, is_fresh
        if state != (self.instances, self.query_result, self.is_fresh):
            self.instances, self.query_result, self.is_fresh = state
            self.version = next(_versions)


class RemoteCache(Collector):
    """One member's cache of remote services. Look up entries with `lookup`."""

    def __init__(
        self,
        remotes: Mapping[str, RemoteDatacenter],
        supervisor: Supervisor,
        run: Run,
        spend: Callable[[float], None],
    ) -> None:
        """`supervisor` runs the watches. `run` executes a long job in steps, and `spend` charges
        time to the DNS budget."""
        self.remotes = {name.lower(): remote for name, remote in remotes.items()}
        """Remote datacenters by DNS label."""
        self._supervisor = supervisor
        self._run = run
        self._spend = spend
        self._entries: dict[tuple[str, ServiceName, bool], RemoteService] = {}
        self._watched: Counter[str] = Counter()
        self._watched_instances = 0
        self._waiting = 0
        self._last_errors: dict[str, str] = {}

    @property
    def watched(self) -> Mapping[str, int]:
        """Number of watched services by datacenter."""
        return {each.name: self._watched[each.name] for each in self.remotes.values()}

    def collect(self) -> Iterator[Metric]:
        yield by_label(
            GaugeMetricFamily,
            "kvstore_dns_mirrored_services",
            "Number of watched services in other datacenters.",
            "datacenter",
            self.watched,
        )

    def lookup(
        self, remote: RemoteDatacenter, name: ServiceName, *, is_query: bool = False
    ) -> RemoteService:
        """Returns the entry for a service or prepared query, and starts fetching it if it is
        new."""
        key = remote.name, name, is_query
        entry = self._entries.get(key)
        if entry is None:
            entry = RemoteService(remote, name, RemoteQueryResult() if is_query else None)
            unwatched = len(self._entries) - self._watched.total()
            if remote.is_unreachable or unwatched >= limits.REMOTE_UNWATCHED_MAX:
                if remote.is_unreachable:
                    remote.probe_soon()
                entry.waiters = None
                return entry
            self._entries[key] = entry
            self._spend(limits.REMOTE_LOOKUP_COST_S)
            # A watch that fails evicts its entry, so the next query starts another.
            self._supervisor.start_once("remote services", partial(self._watch, entry))
            asyncio.get_running_loop().call_later(limits.REMOTE_FIRST_WAIT_S, self._wake, entry)
        entry.used_at = asyncio.get_running_loop().time()
        return entry

    def wait(self, entry: RemoteService, callback: Callable[[], None]) -> None:
        """Calls `callback` when the first fetch completes or the wait times out."""
        assert entry.waiters is not None
        self._waiting += 1
        entry.waiters.append(callback)

    @property
    def is_full(self) -> bool:
        """Whether the limit on waiting queries has been reached."""
        return self._waiting >= limits.REMOTE_WAITING_MAX

    # ---- watching a service --------------------------------------------------------------

    async def _watch(self, entry: RemoteService) -> None:
        """Keeps an entry up to date for as long as it is in use."""
        loop = asyncio.get_running_loop()
        index = 0
        fetched_at = loop.time()
        counted = -1
        """This entry's contribution to the total of watched instances, or -1 if it is not
        watched."""
        try:
            while loop.time() - entry.used_at < limits.REMOTE_IDLE_S:
                try:
                    index, instances, query_result, is_fresh = await self._fetch(
                        entry, index if entry.is_fresh else 0
                    )
                except (OSError, ValueError) as error:
                    if not entry.remote.is_unreachable:
                        self._log_error(entry.remote, str(error))
                    if entry.instances is None or (
                        loop.time() - fetched_at > limits.REMOTE_MAX_STALE_S
                    ):
                        entry.update(None)
                        break
                    entry.update(entry.instances, is_fresh=False)
                    self._wake(entry)
                    await asyncio.sleep(limits.REMOTE_RETRY_S)
                    continue
                fetched_at = loop.time()
                self._last_errors.pop(entry.remote.name, None)
                entry.update(instances, query_result, is_fresh=is_fresh)
                self._wake(entry)
                if counted < 0:
                    can_watch = index or entry.query_result is not None
                    if not can_watch or not self._has_capacity(entry, instances):
                        break
                    self._watched[entry.remote.name] += 1
                    counted = 0
                self._watched_instances += len(instances) - counted
                counted = len(instances)
                await asyncio.sleep(
                    limits.REMOTE_POLL_DELAY_S
                    if entry.query_result is None and is_fresh
                    else limits.REMOTE_UNWATCHED_S
                )
            else:
                return
            self._wake(entry)
            await asyncio.sleep(limits.REMOTE_UNWATCHED_S)
        finally:
            if counted >= 0:
                self._watched[entry.remote.name] -= 1
                self._watched_instances -= counted
            self._entries.pop((entry.remote.name, entry.name, entry.query_result is not None), None)
            # Cached responses still refer to the entry. Invalidate them and release the instances.
            entry.instances = None
            entry.version = next(_versions)

    def _has_capacity(self, entry: RemoteService, instances: Sequence[Instance]) -> bool:
        """Returns whether the service has instances and can be watched within the limits."""
        return (
            bool(instances)
            and self._watched[entry.remote.name] < limits.REMOTE_WATCHED_MAX
            and self._watched_instances + len(instances) <= limits.REMOTE_WATCHED_INSTANCES_MAX
        )

    async def _fetch(
        self, entry: RemoteService, index: int
    ) -> tuple[int, Sequence[Instance], RemoteQueryResult | None, bool]:
        """Blocks until the index changes, then returns it with the instances and whether they are
        fresh. Prepared queries return immediately with index 0.

        Raises OSError, or ValueError for an invalid response.
        """
        name = quote(entry.name.service, safe="")
        if entry.query_result is not None:
            path = f"query/{name}/execute?limit={ANSWER_INSTANCES_MAX}&"
            try:
                response_headers, body = await self._get(
                    entry.remote, path, limits.REMOTE_TIMEOUT_S
                )
            except _RemoteStatusError as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
                return 0, (), RemoteQueryResult(), True
            query_result, instances = await self._run_to_end(read_query_result(body, entry.name))
            return 0, _in_order(instances), query_result, has_leader(response_headers)
        path, timeout_s = f"health/service/{name}?", limits.REMOTE_TIMEOUT_S
        if index:
            path += f"index={index}&wait={limits.REMOTE_BLOCKING_WAIT_S}s&"
            timeout_s = limits.REMOTE_BLOCKING_WAIT_S * 1.1 + limits.REMOTE_FIRST_WAIT_S
        response_headers, body = await self._get(entry.remote, path, timeout_s)
        instances = await self._run_to_end(read_instances(body, entry.name))
        text = response_headers.get("x-consul-index", "")
        newest = int(text) if text.isascii() and text.isdigit() and len(text) <= 20 else 0
        return (
            newest if newest >= index else 0,
            _in_order(instances),
            None,
            has_leader(response_headers),
        )

    async def _get(
        self, remote: RemoteDatacenter, path: str, timeout_s: float
    ) -> tuple[Mapping[str, str], bytes]:
        """Sends a GET and returns the response headers and body. Raises OSError or
        `_RemoteStatusError`."""
        token = await remote.token()
        headers = {"X-Consul-Token": token} if token else {}
        target = f"/v1/{path}dc={remote.name}&stale="
        async with remote.request("GET", target, headers, timeout_s=timeout_s) as connection:
            status, response_headers = await connection.head()
            body = await connection.body(limits.REMOTE_BYTES_MAX)
        if status != HTTPStatus.OK:
            raise _RemoteStatusError(status, body[:200].decode("utf-8", "replace"))
        return response_headers, body

    async def _run_to_end[T](self, reading: Iterator[T]) -> T:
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

    def _log_error(self, remote: RemoteDatacenter, text: str) -> None:
        """Logs an error unless it repeats the previous one for this datacenter."""
        if self._last_errors.get(remote.name) != text:
            self._last_errors[remote.name] = text
            _LOG.warning("DNS lookup in datacenter %s failed: %s", remote.name, text)

    def _wake(self, entry: RemoteService) -> None:
        """Resumes the queries that are waiting for this entry."""
        waiters, entry.waiters = entry.waiters, None
        if waiters:
            self._run(self._resume_waiters(waiters))

    def _resume_waiters(self, waiters: Sequence[Callable[[], None]]) -> Iterator[None]:
        for callback in waiters:
            self._waiting -= 1
            callback()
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


def read_query_result(
    body: bytes, query: ServiceName
) -> Iterator[tuple[RemoteQueryResult, list[Instance]]]:
    """Parses a prepared query's result in steps. The last value yielded is complete.

    Raises ValueError if the body is not a JSON object.
    """
    text = body.decode("utf-8", "replace")
    instances: list[Instance] = []
    fields: dict[str, Any] = {}
    at = _after(text, 0, "{")
    while not text.startswith("}", at):
        name, at = _value(text, at)
        at = _after(text, at, ":")
        if name == "Nodes" and text.startswith("[", at):
            reading = _read_list(text, at, instances, lambda each: _instance(each, query, True))
            for at in reading:  # noqa: B007 - the last value is the end of the list
                yield RemoteQueryResult(), instances
        else:
            value, at = _value(text, at)
            fields[_text(name)] = value
        at = _next(text, at, "}")
    ttl = _text(as_object(fields.get("DNS")).get("TTL"))
    yield (
        RemoteQueryResult(_text(fields.get("Service")), ttl_s_of({"DNS": {"TTL": ttl}})),
        instances,
    )


def _read_list(
    text: str, at: int, found: list[Instance], read: Callable[[Any], Instance | None]
) -> Iterator[int]:
    """Appends the instances in a JSON list to `found`, yielding the position after each. Raises
    ValueError."""
    at = _after(text, at, "[")
    while not text.startswith("]", at):
        element, at = _value(text, at)
        instance = read(element)
        if instance is not None and len(found) < limits.REMOTE_INSTANCES_MAX:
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


def _instance(element: Any, service: ServiceName, always_routable: bool = False) -> Instance | None:
    """Parses one instance. Returns None if it is invalid or not routable.

    With `always_routable`, the instance is routable regardless of its checks.
    """
    fields = as_object(as_object(element).get("Service"))
    node = as_object(as_object(element).get("Node"))
    status = _status(as_object(element).get("Checks")) or (Status.UP if always_routable else None)
    address = _text(fields.get("Address")) or _text(node.get("Address"))
    if status is None or not address:
        return None
    weights = as_object(fields.get("Weights"))
    weight = weights.get("Passing" if status is Status.UP else "Warning", 1)
    port = fields.get("Port")
    tags = fields.get("Tags")
    node_meta = _string_map(node.get("Meta"))
    return Instance(
        namespace=service.namespace,
        service=service.service,
        id=_text(fields.get("ID")),
        address=address,
        ports={"main": port if type(port) is int and 0 < port <= _PORT_MAX else 0},
        weight=min(max(weight, 0), WEIGHT_MAX) if type(weight) is int else 1,
        tags=tuple(map(_text, tags)) if isinstance(tags, list) else (),
        metadata=_string_map(fields.get("Meta")),
        reported=status,
        extra={NODE_META: node_meta} if node_meta else {},
    )


def _string_map(value: Any) -> dict[str, str]:
    return {name: _text(each) for name, each in as_object(value).items()}


def _text(value: Any) -> str:
    """Returns a JSON string with unpaired surrogates replaced, or "" for any other type."""
    return value.encode("utf-8", "replace").decode() if isinstance(value, str) else ""


def _status(checks: Any) -> Status | None:
    """Returns the worst status of the checks, or None if any is critical."""
    words = (
        {_text(as_object(each).get("Status")) for each in checks}
        if isinstance(checks, list)
        else set()
    )
    if not words <= {"passing", "warning"}:
        return None
    return Status.DEGRADED if "warning" in words else Status.UP
