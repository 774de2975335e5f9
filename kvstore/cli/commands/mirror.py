"""`make-mirror`: continuously replicates this cluster's keys to another cluster.

Leased keys are also leased at the destination. Keys with the same TTL share one destination lease,
because expirations at the source are replicated as deletes anyway. A service instance or a TTL
check has its own, which its owner can renew after it moves. All these leases are renewed only while
the source responds: if it is down, the owners of its leases may be down too.

Each key is written by the rule that its name has at the destination (see `owned_keys`).
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby, zip_longest
from typing import Any, Final, NamedTuple

import click

from kvstore import client
from kvstore.cli.check_secrets import from_cluster
from kvstore.cli.context import Session, as_bytes, takes_one_argument
from kvstore.cli.exits import INTERRUPTED, CliError, bad_args
from kvstore.cli.key_writer import TOO_LARGE, batches, load, message_of, pending_writes, write
from kvstore.cli.options import CleanUpCommand, prefix_options
from kvstore.cli.owned_keys import OwnedKeys
from kvstore.cli.passwords import split_user
from kvstore.client.paging import smaller_page
from kvstore.model.key_copies import Copy, Excluded, PendingWrites
from kvstore.model.names import CONSUL_CATALOG_PREFIX, NODES_PREFIX

_PROGRESS_INTERVAL_S = 30.0
_TTL_CACHE_MAX: Final = 100_000
_TTL: Final = CONSUL_CATALOG_PREFIX + b"ttl/"
_RENEWALS: Final = 3
"""Number of renewals per TTL."""
_RENEWAL_INTERVAL_MAX_S: Final = 10.0
"""Also limits the delay before a failed copy is retried."""
_BATCH_BYTES: Final = 4 * 1024 * 1024
"""More than any revision that a client writes with the default --max-request-bytes."""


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
@prefix_options("source")
@prefix_options("destination", "dest-")
@takes_one_argument("DESTINATION", "make-mirror takes one destination argument")
@click.pass_obj
def make_mirror(session: Session, /, endpoint: str, **options: Any) -> None:
    """Copy all keys to another cluster, then mirror every change until interrupted.

    Leased keys are also leased at the destination. After mirroring stops, they expire with their
    TTL unless their owners write them again. Service instances only need to send their heartbeats
    to the destination.

    Consul and ZooKeeper sessions, their locks and ephemeral nodes are not mirrored, and those of
    the destination are not changed. The first key that is skipped for each reason is reported.

    Prints the number of keys written every 30 seconds.
    """
    if options["dest_prefix"] and options["no_dest_prefix"]:
        raise bad_args("`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time")
    if options["max_txn_ops"] < 1:
        raise bad_args("--max-txn-ops must be at least 1")
    prefix = as_bytes(options["prefix"])
    dest_prefix = as_bytes(options["dest_prefix"]) or (b"" if options["no_dest_prefix"] else prefix)
    with _destination(session, endpoint, options) as destination:
        owned = OwnedKeys.of(session.client, options), _wait_for_owned(destination, options)
        if isinstance(rule := owned[1].row(dest_prefix).mirror, Excluded):
            raise CliError(
                f"cannot mirror a key with prefix {dest_prefix.decode(errors='replace')!r}: "
                f"{rule.reason}"
            )
        mirror = _Mirror(
            session,
            destination,
            prefix,
            dest_prefix,
            owned,
            max_ops=options["max_txn_ops"],
            leased=not options["without_leased_keys"],
        )
        threading.Thread(target=mirror.print_progress, daemon=True).start()
        try:
            if options["rev"] and not options["without_leased_keys"]:
                mirror.copy(leased_only=True, resume_at=options["rev"])
            mirror.sync_updates(options["rev"] or mirror.copy() + 1)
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


def _wait_for_owned(destination: client.Client, options: dict[str, Any]) -> OwnedKeys:
    """Returns the destination's owned prefixes. Like the writes, it waits out an outage."""
    while True:
        try:
            return OwnedKeys.of(destination, options, "dest-")
        except (client.UnavailableError, client.DeadlineError) as error:
            click.echo(f"Waiting for the destination: {error}", err=True)
            time.sleep(1.0)


class _Lease(NamedTuple):
    """A lease that the mirror renews."""

    id: int
    interval_s: float
    due_at: float = 0.0


class _Mirror:
    """Replicates keys from a source cluster to a destination cluster."""

    def __init__(
        self,
        session: Session,
        destination: client.Client,
        prefix: bytes,
        dest_prefix: bytes,
        owned: tuple[OwnedKeys, OwnedKeys],
        *,
        max_ops: int,
        leased: bool,
    ) -> None:
        """`owned` describes the source and the destination. If `leased` is true, keys attached to
        a lease are mirrored too."""
        self._source = session.client
        self._destination = destination
        self._prefix = prefix
        self._dest_prefix = dest_prefix
        self._source_owned, self._dest_owned = owned
        self._reported: set[str] = set()
        """The reasons for which a key has been skipped."""
        self._max_ops = max_ops
        self._leased = leased
        self._total = 0
        self._leases: dict[int | bytes, _Lease] = {}
        """The destination leases to renew: shared ones by TTL in seconds, the others by key."""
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

    def copy(self, *, leased_only: bool = False, resume_at: int = 0) -> int:
        """Copies all keys at a single revision and returns that revision.

        `leased_only` includes Consul's nodes, which record the expiry of their checks' leases.
        With `resume_at`, it only takes over the copies of keys that are older than that revision.
        """
        start, end = self._prefix or b"\0", client.prefix_end(self._prefix)
        revision, unleased = 0, NODES_PREFIX if leased_only else b""
        limit = client.limits.SCAN_PAGE
        while True:
            try:
                page = self._source.range(start, range_end=end, revision=revision, limit=limit)
            except client.KvError as error:
                limit = smaller_page(limit, error)
                continue
            revision = revision or page.header.revision
            copies = [
                self._copy(kv.key, kv)
                for kv in page.kvs
                if (self._leased if kv.lease else kv.key.startswith(unleased))
                and not 0 < resume_at <= kv.mod_revision
            ]
            if resume_at:
                live = pending_writes(self._destination, copies)
                # A TTL check may have expired since the last mirror stopped.
                copies = [it for it in copies if live.get(it.key) or it.key.startswith(_TTL)]
            self._send(copies, revision)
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
                    response = changes.get(max(self._renew_at - time.monotonic(), 0.0))
                    if response is not None:
                        self._send_events(response.events)
                    self._renew()
                    self._recopy()
        except client.WatchCompacted as error:
            raise CliError(
                f"the mirror fell behind and revisions before {error.compact_revision} were "
                "compacted; restart it",
                INTERRUPTED,
            ) from None

    def _send_events(self, events: Sequence[client.Event]) -> None:
        """Sends events in order, with one transaction per revision unless a limit splits it."""
        for revision, group in groupby(events, lambda event: event.kv.mod_revision):
            copies: list[Copy] = []
            changes = (copy for event in group for copy in self._changes(event))
            for _, run in groupby(changes, lambda copy: copy.original is None):
                # A range deletion lists a ZooKeeper node before its children.
                copies += sorted(run, key=lambda copy: min(copy.rule.order(copy), 0))
            self._send(copies, revision)

    def _changes(self, event: client.Event) -> Iterable[Copy]:
        """Returns the change for an event, or nothing if the key is not mirrored."""
        if not event.is_delete and (self._leased or not event.kv.lease):
            return (self._copy(event.kv.key, event.kv),)
        before = event.prev_kv
        if not self._leased and (event.is_create or (before is not None and before.lease)):
            return ()  # never mirrored; its owner may have written it to the destination
        return (self._copy(event.kv.key, None),)

    def _copy(self, key: bytes, kv: client.KeyValue | None) -> Copy:
        """Returns a put or, without `kv`, a deletion. `_prepared` completes it."""
        renamed = self._dest_prefix + key.removeprefix(self._prefix)
        rule, source_rule = self._dest_owned.row(renamed).mirror, self._source_owned.row(key).mirror
        return Copy(renamed, message_of(kv) if kv else None, rule, key, source_rule, lambda _: None)

    def _send(self, copies: Sequence[Copy], revision: int) -> None:
        """Writes copies of the source's keys at a revision."""
        for batch in batches(copies, self._max_ops, _BATCH_BYTES):
            lost = False
            while True:
                try:
                    if lost:
                        self._refresh_leases()
                    prepared = list(self._prepared(batch, revision))
                    for copy, reason in write(self._destination, prepared, self._max_ops):
                        self._count(copy, reason)
                        self._track(copy, reason)
                    break
                except client.LeaseNotFoundError:
                    lost = True
                except client.UnavailableError, client.DeadlineError:
                    # The writes are idempotent, and blocking here preserves their order.
                    time.sleep(1.0)
            self._renew()

    def _prepared(self, copies: Sequence[Copy], revision: int) -> Iterator[Copy]:
        """Adds the destination's leases and encryption, and access to the source's other keys."""
        source = PendingWrites(
            partial(load, self._source, revision=revision),
            (key for copy in copies for key in copy.source_rule.related(copy.source_key)),
        )
        for copy in (from_cluster(each, self._source, self._destination) for each in copies):
            kv, rule = copy.original, copy.rule
            if not (kv and kv.lease and rule.heartbeat_s(kv) is None) or isinstance(rule, Excluded):
                yield copy._replace(source=source.get)
            # If the lease has expired, its delete event will follow.
            elif (ttl_s := self._ttl_s(kv.lease)) > 0:
                yield copy._replace(source=source.get, lease=self._shared_lease(ttl_s))

    def _count(self, copy: Copy, reason: str) -> None:
        """Counts a written key, or reports a skipped one."""
        key = copy.key.decode(errors="replace")
        if reason == TOO_LARGE:
            raise CliError(f"cannot mirror {key!r} to the destination: {reason}")
        self._total += not reason
        if reason and not copy.rule.derived and reason not in self._reported:
            self._reported.add(reason)
            click.echo(f"Skipping {key!r} and similar keys: {reason}", err=True)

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

    def _shared_lease(self, ttl_s: int) -> int:
        if ttl_s not in self._leases:
            self._keep_alive(ttl_s, self._destination.lease_grant(ttl_s).id, ttl_s)
        return self._leases[ttl_s].id

    def _track(self, copy: Copy, reason: str) -> None:
        """Renews the lease that a rule gave to a key for as long as the original is alive."""
        if not (ttl_s := copy.original and copy.rule.heartbeat_s(copy.original)):
            self._leases.pop(copy.key, None)
        elif not reason:
            self._keep_alive(copy.key, copy.lease, ttl_s)

    def _keep_alive(self, name: int | bytes, lease_id: int, ttl_s: int) -> None:
        self._leases[name] = _Lease(lease_id, ttl_s / _RENEWALS)
        self._renew_at = min(self._renew_at, time.monotonic() + ttl_s / _RENEWALS)

    def _renew(self) -> None:
        """Renews the destination leases that are due, if the source responds."""
        if time.monotonic() < self._renew_at:
            return
        intervals_s = (_RENEWAL_INTERVAL_MAX_S, *(it.interval_s for it in self._leases.values()))
        self._renew_at = time.monotonic() + min(intervals_s)
        # Failures are retried at the next renewal.
        with contextlib.suppress(client.UnavailableError, client.DeadlineError):
            self._source.get(self._prefix or b"\0")
            self._refresh_leases(self._renew_at)

    def _refresh_leases(self, before: float = math.inf) -> None:
        """Renews the destination leases that are due `before` a time, and drops expired ones."""
        now = time.monotonic()
        due = {name: lease for name, lease in self._leases.items() if lease.due_at < before}
        ttls_s: Sequence[int] = ()
        # One request renews all instances. It ignores other leases, and etcd does not have it.
        with contextlib.suppress(client.NotSupportedError, client.PermissionDeniedError):
            ttls_s = self._destination.registry.heartbeat([it.id for it in due.values()]).ttl_s
        for (name, lease), ttl_s in zip_longest(due.items(), ttls_s):
            if ttl_s or self._destination.keep_alive_once(lease.id).ttl_s > 0:
                self._leases[name] = lease._replace(due_at=now + lease.interval_s)
            else:
                # A key that still exists has been registered at the destination.
                self._needs_recopy |= isinstance(name, int) or not self._destination.get(name)
                del self._leases[name]

    def _recopy(self) -> None:
        """Copies the leased keys again if one of their destination leases has expired."""
        is_needed, self._needs_recopy = self._needs_recopy, False
        try:
            if is_needed:
                self.copy(leased_only=True)
        except client.UnavailableError, client.DeadlineError:
            self._needs_recopy = True
