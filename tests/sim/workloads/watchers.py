"""Watch clients that start at any revision, stall, disconnect and resume on other members."""

from __future__ import annotations

from typing import Any, Final

from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.networking.client_network import ClientNetwork, Stream
from tests.sim.prng import Prng
from tests.sim.workloads.clients import Clients
from tests.sim.workloads.credentials import ROOT, Credentials
from tests.sim.workloads.requests import watch_response
from tests.sim.world import MS, SECOND, World

__all__ = ("Watcher",)

_WATCH: Final = "/etcdserverpb.Watch/Watch"
_FILTERS: Final = {
    "put": rpc_pb2.WatchCreateRequest.NOPUT,
    "delete": rpc_pb2.WatchCreateRequest.NODELETE,
}


class Watcher:
    """A client that keeps one watch open at a time."""

    def __init__(self, clients: Clients, number: int, rng: Prng) -> None:
        self.client = 300 + number
        self.records: list[WatchRecord] = []
        self._clients = clients
        self._world: World = clients.cluster.world
        self._client_network: ClientNetwork = clients.client_network
        self._rng = rng
        self._stream: Stream | None = None
        self._serial = 0
        self._resume_at = 0
        """The revision from which to resume, or 0 to start a new watch."""
        self._template: dict[str, Any] = {}
        self._credentials: Credentials = ROOT
        self._world.after(rng.below(3 * SECOND), self._open)

    def stop(self) -> None:
        """Resumes reading from the current watch if it is stalled."""
        if self._stream is not None:
            self._stream.resume_reading()

    # ---- opening ---------------------------------------------------------------------------

    def _open(self) -> None:
        rng = self._rng
        self._serial += 1
        if not self._resume_at:
            self._template = self._draw()
        start = self._resume_at or self._template["start"]
        template = self._template
        process = self._clients.random_process(rng)
        record = WatchRecord(
            self.client,
            template["key"],
            template["end"],
            start,
            template["prev_kv"],
            template["filters"],
        )
        self.records.append(record)
        serial = self._serial
        self._stream = Stream(
            self._client_network,
            process,
            _WATCH,
            lambda message: self._received(serial, record, message),
            lambda error: self._ended(serial, error),
            self._credentials,
        )
        self._world.log(f"w{self.client} watches {template} from {start} at {process.name}")
        create = rpc_pb2.WatchCreateRequest(
            key=template["key"],
            range_end=template["end"] or b"",
            start_revision=start,
            prev_kv=template["prev_kv"],
            progress_notify=template["progress"],
            fragment=template["fragment"],
            filters=[_FILTERS[each] for each in sorted(template["filters"])],
        )
        self._send(rpc_pb2.WatchRequest(create_request=create))
        self._world.after(rng.between(100, 8_000) * MS, self._disturb, serial)

    def _draw(self) -> dict[str, Any]:
        """Draws the range, start revision and options of a new watch."""
        rng, clients = self._rng, self._clients
        keys = clients.cluster.params.keys
        key: bytes = b"k%d" % rng.below(keys)
        end: bytes | None = None
        if rng.chance(2, 3):
            key, end = rng.pick([(b"k", b"l"), (b"k", b"\0"), (b"k0", b"k%d" % (1 + keys // 2))])
        now = clients.revision
        start = rng.weighted(
            [
                (4, 0),
                (3, max(1, now - rng.below(60))),
                (1, max(1, clients.compacted)),
                (1, 1),
                (2, now + 1 + rng.below(10)),
            ]
        )
        filters = rng.weighted(
            [(6, frozenset()), (1, frozenset(("put",))), (1, frozenset(("delete",)))]
        )
        return {
            "key": key,
            "end": end,
            "start": start,
            "prev_kv": rng.chance(1, 2),
            "progress": rng.chance(1, 2),
            "fragment": rng.chance(1, 3),
            "filters": filters,
        }

    def _send(self, request: rpc_pb2.WatchRequest) -> None:
        if self._stream is not None:
            self._stream.send(request.SerializeToString())

    # ---- running watches

    def _disturb(self, serial: int) -> None:
        """Randomly stalls, requests progress, reconnects or restarts the watch."""
        if serial != self._serial or self._stream is None or self._clients.stopped:
            return
        rng = self._rng
        action = rng.weighted(
            [(3, "stall"), (4, "progress"), (2, "leave"), (1, "restart"), (3, "")]
        )
        if action == "stall":
            self._stream.stalled = True
            self._world.fire("watch stalled")
            self._world.after(rng.between(10, 5_000) * MS, self._resume_reading, serial)
        elif action == "progress":
            progress = rpc_pb2.WatchProgressRequest()
            self._send(rpc_pb2.WatchRequest(progress_request=progress))
        elif action in ("leave", "restart"):
            self._stream.close()
            if action == "restart":
                self._resume_at = 0
            self._reconnect(serial)
            return
        self._world.after(rng.between(100, 8_000) * MS, self._disturb, serial)

    def _resume_reading(self, serial: int) -> None:
        if serial == self._serial and self._stream is not None:
            self._stream.resume_reading()

    def _received(self, serial: int, record: WatchRecord, message: bytes) -> None:
        if serial != self._serial:
            return
        response = watch_response(self._world.now_ns, rpc_pb2.WatchResponse.FromString(message))
        record.responses.append(response)
        self._world.log(
            f"w{self.client} revision {response.revision} events {len(response.events)}"
            f"{' progress' if response.progress else ''}{' canceled' if response.canceled else ''}"
        )
        self._world.notify("watched", record, response)
        self._update_resume_revision(record, response)
        if response.canceled:
            if self._stream is not None:
                self._stream.close()
            # After a compaction, resume from the compact revision.
            self._resume_at = response.compact_revision if response.compact_revision else 0
            self._reconnect(serial)

    def _update_resume_revision(self, record: WatchRecord, response: WatchResponse) -> None:
        """Updates the revision from which the watch would resume."""
        if response.events and not response.fragment:
            self._resume_at = response.events[-1].kv.mod + 1
        elif response.created and record.start_revision == 0:
            # A watch without a start revision begins after this response's revision.
            self._resume_at = max(self._resume_at, response.revision + 1)
        elif response.progress:
            self._resume_at = max(self._resume_at, response.revision + 1)

    def _ended(self, serial: int, error: EtcdError | None) -> None:
        if serial == self._serial:
            self._reconnect(serial)

    def _reconnect(self, serial: int) -> None:
        self._stream = None
        self._serial += 1
        if not self._clients.stopped:
            self._world.after(self._rng.between(5, 1_000) * MS, self._open)
