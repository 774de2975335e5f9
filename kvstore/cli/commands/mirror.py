"""`make-mirror`: continuously replicates this cluster's keys to another cluster.

Leased keys are also leased at the destination. Keys with the same TTL share one destination lease,
because expirations at the source are replicated as deletes anyway. These leases are renewed only
while the source responds: if it is down, the owners of its leases may be down too.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import click

from kvstore import client
from kvstore.cli.context import Session, as_bytes, single_argument
from kvstore.cli.exits import INTERRUPTED, CliError, bad_args
from kvstore.cli.options import CleanUpCommand
from kvstore.cli.passwords import split_user

__all__ = ("make_mirror",)

_PROGRESS_INTERVAL_S = 30.0
_TTL_CACHE_MAX: Final = 100_000
_RENEWALS: Final = 3
"""Number of renewals per TTL."""


@click.command(
    "make-mirror",
    cls=CleanUpCommand,
    examples=(
        "kvstore make-mirror 10.1.0.1:2379",
        "kvstore make-mirror 10.1.0.1:2379 --prefix=app/ --dest-prefix=mirror/app/",
    ),
)
@click.option("--prefix", default="", help="Mirror only keys with this prefix.")
@click.option("--dest-prefix", default="", help="Prefix that replaces --prefix at the destination.")
@click.option("--no-dest-prefix", is_flag=True, help="Strip --prefix from keys at the destination.")
@click.option(
    "--rev", default=0, help="Skip the initial copy and mirror changes starting at this revision."
)
@click.option(
    "--without-leased-keys",
    is_flag=True,
    help="Skip keys attached to a lease. Use this if applications write them to both clusters.",
)
@click.option(
    "--max-txn-ops",
    default=128,
    show_default=True,
    help="Maximum number of operations per transaction.",
)
@click.option(
    "--dest-cacert", metavar="FILE", help="CA bundle (PEM) for verifying the destination."
)
@click.option("--dest-cert", metavar="FILE", help="Client certificate (PEM) for the destination.")
@click.option("--dest-key", metavar="FILE", help="Private key (PEM) for --dest-cert.")
@click.option(
    "--dest-user",
    default="",
    metavar="USER",
    help="NAME[:PASSWORD] for authenticating to the destination.",
)
@click.option("--dest-password", default="", metavar="TEXT", help="Password for --dest-user.")
@click.option(
    "--dest-insecure-transport",
    default=True,
    type=click.BOOL,
    help="Connect to the destination without TLS.  [default: true]",
)
@click.argument("args", nargs=-1, metavar="DESTINATION", type=click.UNPROCESSED)
@click.pass_obj
def make_mirror(session: Session, /, args: tuple[str, ...], **options: Any) -> None:
    """Copy all keys to another cluster, then mirror every change until interrupted.

    Leased keys are also leased at the destination. After mirroring stops, they expire with their
    TTL unless their owners write them again.

    Prints the number of keys written every 30 seconds.
    """
    endpoint = single_argument(args, "make-mirror takes one destination argument")
    if options["dest_prefix"] and options["no_dest_prefix"]:
        raise bad_args("`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time")
    if options["max_txn_ops"] < 1:
        raise bad_args("--max-txn-ops must be at least 1")
    prefix = as_bytes(options["prefix"])
    dest_prefix = as_bytes(options["dest_prefix"]) or (b"" if options["no_dest_prefix"] else prefix)
    with _destination(session, endpoint, options) as destination:
        mirror = _Mirror(
            session,
            destination,
            prefix,
            dest_prefix,
            max_ops=options["max_txn_ops"],
            leased=not options["without_leased_keys"],
        )
        counter = threading.Thread(target=mirror.print_progress, daemon=True)
        counter.start()
        try:
            revision = options["rev"] or mirror.copy() + 1
            mirror.sync_updates(revision)
        finally:
            mirror.stop.set()


def _destination(session: Session, endpoint: str, options: dict[str, Any]) -> client.Client:
    if not options["dest_insecure_transport"] and "://" not in endpoint:
        endpoint = f"https://{endpoint}"
    user, password = split_user(options["dest_user"], options["dest_password"] or None)
    return session.connect(
        (endpoint,),
        ca=options["dest_cacert"],
        cert=options["dest_cert"],
        key=options["dest_key"],
        verify=True,
        user=user,
        password=password,
        token="",
    )


class _Change(NamedTuple):
    """A put or delete to apply at the destination."""

    key: bytes
    value: bytes | None
    """None for a delete."""
    lease: int = 0
    """The key's lease ID at the source."""


class _Mirror:
    """Replicates keys from a source cluster to a destination cluster."""

    def __init__(
        self,
        session: Session,
        destination: client.Client,
        prefix: bytes,
        dest_prefix: bytes,
        *,
        max_ops: int,
        leased: bool,
    ) -> None:
        """If `leased` is true, keys attached to a lease are mirrored too."""
        self._source = session.client
        self._destination = destination
        self._prefix = prefix
        self._dest_prefix = dest_prefix
        self._max_ops = max_ops
        self._leased = leased
        self._total = 0
        self._leases: dict[int, client.Lease] = {}
        """Destination leases by TTL in seconds."""
        self._renew_at = 0.0
        """Monotonic time of the next renewal."""
        self._needs_recopy = False
        """Whether a destination lease expired early, so that its keys must be copied again."""
        self._ttls_s: dict[int, int] = {}
        """TTLs of source leases by lease ID."""
        self.stop = threading.Event()

    def print_progress(self) -> None:
        """Prints the number of writes periodically until `stop` is set."""
        while not self.stop.wait(_PROGRESS_INTERVAL_S):
            click.echo(str(self._total))

    def copy(self, *, leased_only: bool = False) -> int:
        """Copies all keys at a single revision and returns that revision."""
        start, end = self._prefix or b"\0", client.prefix_end(self._prefix)
        revision = 0
        while True:
            page = self._source.range(
                start, range_end=end, revision=revision, limit=client.limits.SCAN_PAGE
            )
            revision = revision or page.header.revision
            selected = (kv for kv in page.kvs if (self._leased if kv.lease else not leased_only))
            self._send([self._put(kv) for kv in selected])
            if not page.more:
                return revision
            start = page.kvs[-1].key + b"\0"

    def sync_updates(self, revision: int) -> None:
        """Mirrors changes starting at `revision`. Runs until an error occurs."""
        try:
            with self._source.watch(
                self._prefix, prefix=True, start_revision=revision, prev_kv=not self._leased
            ) as changes:
                while True:
                    response = changes.get(self._until_renewal_s())
                    if response is not None:
                        self._send_events(response.events)
                    self._renew()
        except client.WatchCompacted as error:
            raise CliError(
                f"the mirror fell behind and revisions before {error.compact_revision} were "
                "compacted; restart it",
                INTERRUPTED,
            ) from None

    def _send_events(self, events: Sequence[client.Event]) -> None:
        """Sends events in order, with one transaction per revision unless --max-txn-ops splits
        it."""
        pending: list[_Change] = []
        revision = 0
        for event in events:
            if event.kv.mod_revision != revision and pending:
                self._send(pending)
                pending = []
            revision = event.kv.mod_revision
            pending += self._changes(event)
        self._send(pending)

    def _changes(self, event: client.Event) -> Iterable[_Change]:
        """Returns the change for an event, or nothing if the key is not mirrored."""
        if not event.is_delete and (self._leased or not event.kv.lease):
            return (self._put(event.kv),)
        before = event.prev_kv
        if not self._leased and (event.is_create or (before is not None and before.lease)):
            return ()  # never mirrored; its owner may have written it to the destination
        return (_Change(self._renamed(event.kv.key), None),)

    def _put(self, kv: client.KeyValue) -> _Change:
        return _Change(self._renamed(kv.key), kv.value, kv.lease)

    def _renamed(self, key: bytes) -> bytes:
        return self._dest_prefix + key.removeprefix(self._prefix)

    def _send(self, changes: Sequence[_Change]) -> None:
        for first in range(0, len(changes), self._max_ops):
            part = changes[first : first + self._max_ops]
            lost = False
            while True:
                try:
                    if lost:
                        self._refresh_leases()
                    operations = [each for change in part for each in self._operations(change)]
                    if operations:
                        self._destination.txn().then(*operations).commit()
                    break
                except client.LeaseNotFoundError:
                    lost = True
                except client.UnavailableError:
                    # The writes are idempotent, and blocking here preserves their order.
                    time.sleep(1.0)
            self._total += len(operations)
            self._renew()

    def _operations(self, change: _Change) -> Iterable[client.Put | client.Delete]:
        if change.value is None:
            return (client.Delete(change.key),)
        if not change.lease:
            return (client.Put(change.key, change.value),)
        ttl_s = self._ttl_s(change.lease)
        if ttl_s <= 0:
            return ()  # the lease has expired, and its delete event will follow
        return (client.Put(change.key, change.value, lease=self._lease(ttl_s)),)

    # ---- leases ----------------------------------------------------------------------------

    def _ttl_s(self, lease_id: int) -> int:
        """Returns the granted TTL of a source lease, or 0 if it has expired."""
        if lease_id not in self._ttls_s:
            times = self._source.lease_time_to_live(lease_id)
            if times.ttl_s < 0:
                return 0
            if len(self._ttls_s) >= _TTL_CACHE_MAX:
                self._ttls_s.clear()
            self._ttls_s[lease_id] = times.granted_ttl_s
        return self._ttls_s[lease_id]

    def _lease(self, ttl_s: int) -> int:
        if ttl_s not in self._leases:
            self._leases[ttl_s] = self._destination.lease(ttl_s, keep_alive=False)
            self._renew_at = min(self._renew_at, time.monotonic() + ttl_s / _RENEWALS)
        return self._leases[ttl_s].id

    def _until_renewal_s(self) -> float | None:
        idle = not self._leases and not self._needs_recopy
        return None if idle else max(self._renew_at - time.monotonic(), 0.0)

    def _renew(self) -> None:
        """Renews the destination leases if they are due and the source responds. Copies keys again
        if their destination lease expired."""
        if self._until_renewal_s() != 0.0:
            return
        self._renew_at = time.monotonic() + min(self._leases, default=1) / _RENEWALS
        # Failures are retried at the next renewal.
        with contextlib.suppress(client.UnavailableError, client.DeadlineError):
            self._source.get(self._prefix or b"\0")
            self._refresh_leases()
            if self._needs_recopy:
                self.copy(leased_only=True)
                self._needs_recopy = False

    def _refresh_leases(self) -> None:
        """Renews all destination leases and drops those that have expired."""
        for ttl_s, lease in list(self._leases.items()):
            try:
                lease.refresh()
            except client.LeaseNotFoundError:
                del self._leases[ttl_s]
                self._needs_recopy = True
