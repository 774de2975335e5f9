"""Queries one endpoint. Every request is read-only, and a failure is recorded, not raised."""

from __future__ import annotations

import http.client
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from email.utils import parsedate_to_datetime
from typing import Any, Final, NamedTuple

from kvstore.base.network.name_lookups import connect
from kvstore.base.network.tls_contexts import member_context
from kvstore.cli.context import Session
from kvstore.cli.divergence import applied_state
from kvstore.cli.exits import describe_error
from kvstore.client import (
    DeadlineError,
    NoLeaderError,
    NotSupportedError,
    PermissionDeniedError,
    TlsError,
    quotas,
)
from kvstore.client.call import Effect, Unary, as_is
from kvstore.client.transport.endpoints import Endpoint
from kvstore.errors import EtcdError
from kvstore.extensions.doctor.observations import (
    BackupCheck,
    ClientActivity,
    MemberObservation,
    MetricSamples,
    PrefixSize,
)
from kvstore.extensions.doctor.prefix_sizes import PrefixSizes
from kvstore.pb import diagnostics_pb2, rpc_pb2
from kvstore.pb.names import alarm_name

BACKUP_LISTING_S: Final = 15.0
"""The time for a member to start a process and list its backups."""
_CLOCK_READINGS: Final = 3
_PAGE_KEYS: Final = 5_000
_LISTED: Final = 10
_UNSUPPORTED: Final = "not supported by this server version"
_ANONYMOUS: Final = "etcdserver: user name is empty"


class Probe:
    """Fills in `member`. The caller must call `close`."""

    def __init__(self, session: Session, endpoint: str, others: Iterable[str]) -> None:
        """Only the login can fail over to the `others`. Learners need that: they reject logins."""
        self._tls = session.tls
        self._has_credentials = session.has_credentials or bool(self._tls["cert"])
        self._timeout_s = session.timeout_s
        self._client = session.connect((endpoint, *others))
        self.member = MemberObservation(endpoint, endpoint)
        self.member_list: list[rpc_pb2.Member] = []
        self._reports_leader: bool | None = None

    def close(self) -> None:
        self._client.close()

    def _call(self, request: Any, waits_s: float = 0.0) -> Any:
        timeout_s, endpoint = self._timeout_s + waits_s, self.member.endpoint
        return self._client.call(
            Unary.of(request, Effect.READ, as_is, timeout_s, endpoint, waits_s=waits_s)
        )

    @contextmanager
    def _source(self, name: str) -> Iterator[None]:
        try:
            yield
        except (EtcdError, OSError, http.client.HTTPException, ValueError) as error:
            self.member.errors[name] = _reason(error)

    def read_status(self) -> None:
        """Reads the member's identity, status and member list."""
        member = self.member
        with self._source("status"):
            status = self._call(rpc_pb2.StatusRequest())
            member.id = f"{status.header.member_id:x}"
            member.cluster_id = f"{status.header.cluster_id:x}"
            member.api_version, member.is_learner = status.version, status.isLearner
            member.has_leader = bool(status.leader)
            member.is_leader = status.leader == status.header.member_id
            member.revision = status.header.revision
            member.db_bytes, member.db_in_use_bytes = status.dbSize, status.dbSizeInUse
            member.quota_bytes = status.dbSizeQuota or None
            with self._source("applied state"):
                member.applied = applied_state(status, lambda: self._call(rpc_pb2.StatusRequest()))
            with self._source("members"):
                self.member_list = list(self._call(rpc_pb2.MemberListRequest()).members)
        if not member.responds:
            self._reports_leader = self._has_leader_without_login()

    def _has_leader_without_login(self) -> bool | None:
        """A login needs a quorum, but a member checks `hasleader` before any credentials."""
        timeout_s, endpoint = self._timeout_s / 2, self.member.endpoint
        call = Unary.of(rpc_pb2.StatusRequest(), Effect.READ, as_is, timeout_s, endpoint)
        try:
            self._client._connection.call(call, metadata=(("hasleader", "true"),))
        except NoLeaderError:
            return False
        except EtcdError as error:
            return _is_denied(error) or None
        return True

    def read_http(self) -> None:
        """Reads the metrics, which need neither a login nor a quorum."""
        member = self.member
        with self._source("metrics"):
            result = scrape(member.endpoint, self._tls, self._timeout_s)
            member.earlier_metrics, member.metrics = member.metrics, MetricSamples(result.text)
            member.certificate_expiry = result.certificate_expiry
            if result.clock is not None:
                member.clock_offset_s, member.clock_error_s = result.clock

    def complete_status(self) -> None:
        """Takes from the metrics what the Status RPC has not provided."""
        member, metrics = self.member, self.member.metrics

        def number(name: str) -> int | None:
            value = metrics.value(name)
            return None if value is None else int(value)

        member.quota_bytes = member.quota_bytes or number("etcd_server_quota_backend_bytes")
        has_leader = number("etcd_server_has_leader")
        if member.responds:
            return
        if has_leader is None:
            member.has_leader = self._reports_leader
            return
        member.has_leader = bool(has_leader)
        member.id = next(iter(metrics.by("etcd_server_id", "server_id")), "")
        member.api_version = next(iter(metrics.by("etcd_server_version", "server_version")), "")
        member.is_leader = bool(number("etcd_server_is_leader"))
        member.is_learner = bool(number("etcd_server_is_learner"))
        member.revision = number("etcd_debugging_mvcc_current_revision")
        member.db_bytes = number("etcd_mvcc_db_total_size_in_bytes")
        member.db_in_use_bytes = number("etcd_mvcc_db_total_size_in_use_in_bytes")

    def read_through_quorum(self) -> None:
        """Tries a linearizable read, and reads the alarms."""
        member = self.member
        if "status" in member.errors or member.is_learner or not member.has_leader:
            return
        with self._source("read"):
            try:
                self._call(rpc_pb2.RangeRequest(key=b"health", count_only=True))
            except EtcdError as error:
                # Permissions are checked after the leader has confirmed the read.
                if not _is_denied(error):
                    member.serves_reads = False
                    raise
            member.serves_reads = True
            with self._source("alarms"):
                alarms = self._call(rpc_pb2.AlarmRequest()).alarms
                member.alarms = sorted({alarm_name(each.alarm) for each in alarms})
            with self._source("auth"):
                member.auth_enabled = self._is_auth_enabled()

    def _is_auth_enabled(self) -> bool:
        try:
            try:
                return bool(self._call(rpc_pb2.AuthStatusRequest()).enabled)
            except NotSupportedError:
                if self._has_credentials:
                    raise
            # etcd 3.4 lacks that RPC. This one is denied to anonymous clients if auth is enabled.
            self._call(rpc_pb2.AuthRoleListRequest())
        except EtcdError as error:
            if _is_denied(error):
                return True
            raise
        return False

    def sample(self, seconds: float) -> None:
        """Reads the diagnostics, and the metrics before and after `seconds`."""
        member = self.member
        if "status" in member.errors:
            member.errors["diagnostics"] = member.errors["status"]
        else:
            with self._source("diagnostics"):
                try:
                    self._read_diagnostics(seconds)
                    return
                except NotSupportedError:
                    member.has_diagnostics = False
                    raise
            if not member.has_leader and member.has_diagnostics is None:
                member.errors["diagnostics"] += " (checking the root role needs a quorum)"
        if member.metrics:
            time.sleep(seconds)
            self.read_http()

    def _read_diagnostics(self, seconds: float) -> None:
        member = self.member
        readings = []
        for _ in range(_CLOCK_READINGS):
            sent = time.time()
            report = self._call(diagnostics_pb2.ReportRequest())
            error_s = (time.time() - sent) / 2
            readings.append((error_s, report.time_ms / 1000 - sent - error_s))
        member.clock_error_s, member.clock_offset_s = min(readings)
        member.has_diagnostics = True
        member.release, member.platform = report.version, report.platform
        member.build = report.build
        member.flags, member.auth_enabled = dict(sorted(report.flags.items())), report.auth_enabled
        if not member.metrics:
            report = self._call(diagnostics_pb2.ReportRequest(metrics=True))
            member.metrics = MetricSamples(report.metrics)
        request = diagnostics_pb2.ReportRequest(metrics=True, sample_ms=round(seconds * 1000))
        report = self._call(request, seconds)
        member.earlier_metrics, member.metrics = member.metrics, MetricSamples(report.metrics)
        member.has_backup = report.has_backup if report.HasField("has_backup") else None
        member.backup_revision = report.backup_revision
        member.errors.pop("metrics", None)
        member.clients = [
            ClientActivity(
                each.host, each.connections, each.requests / seconds, each.frames_sent / seconds
            )
            for each in report.clients
        ]

    def sample_usage(self, seconds: float) -> tuple[list[quotas.Usage] | None, str]:
        """Returns the usage of the whole cluster after `seconds`, or why it is missing."""
        call = quotas.usage(count_keys=False)._replace(
            timeout_s=self._timeout_s, endpoint=self.member.endpoint
        )
        try:
            before = {(each.kind, each.name): each for each in self._client.call(call)}
            time.sleep(seconds)
            rows = self._client.call(call)
        except EtcdError as error:
            return None, _reason(error)
        return [_since(before.get((each.kind, each.name)), each) for each in rows], ""

    def read_backup(self, seconds: float) -> None:
        """Has the member read the latest backup. This host may lack its disk, bucket and key."""
        with self._source("backup"):
            request = diagnostics_pb2.ReportRequest(backup_ms=round(seconds * 1000))
            report = self._call(request, seconds + BACKUP_LISTING_S)
            if not report.HasField("backup"):
                raise ValueError(_UNSUPPORTED)
            found = report.backup
            self.member.backup = BackupCheck(
                found.name, found.revision, found.error, found.complete
            )

    def scan_prefixes(
        self, seconds: float
    ) -> tuple[list[PrefixSize] | None, dict[str, int] | None, str]:
        """Returns the largest prefixes, the totals, and why they are missing or incomplete."""
        space = None
        try:
            if self.member.has_diagnostics:
                request = diagnostics_pb2.ReportRequest(scan_ms=round(seconds * 1000))
                report = self._call(request, seconds)
                complete = report.scan_complete
                if complete and report.HasField("space"):
                    space = {
                        name: getattr(report.space, name)
                        for name in diagnostics_pb2.Space.DESCRIPTOR.fields_by_name
                    }
                prefixes = [
                    PrefixSize(
                        _text(each.prefix),
                        each.keys,
                        each.size_bytes,
                        each.history_bytes if space else None,
                        tuple(each.writers),
                    )
                    for each in report.prefixes
                ]
            else:
                prefixes, complete = self._count_keys(time.monotonic() + seconds)
        except EtcdError as error:
            return None, None, f"{self.member.name}: {_reason(error)}"
        partial = f"only the first keys were scanned in {seconds:g} s; raise --scan-timeout"
        return prefixes, space, "" if complete else partial

    def _count_keys(self, deadline: float) -> tuple[list[PrefixSize], bool]:
        """Counts keys through the etcd API, without transferring their values."""
        sizes = PrefixSizes()
        request = rpc_pb2.RangeRequest(
            key=b"\0", range_end=b"\0", limit=_PAGE_KEYS, keys_only=True, serializable=True
        )
        while True:
            page = self._call(request)
            for pair in page.kvs:
                sizes.add(pair.key, 0)
            if not page.more or time.monotonic() > deadline:
                break
            request.key = page.kvs[-1].key + b"\0"
        largest = sizes.largest(_LISTED)
        return [
            PrefixSize(_text(prefix), keys, None) for prefix, keys, *_ in largest
        ], not page.more


def _since(earlier: quotas.Usage | None, row: quotas.Usage) -> quotas.Usage:
    """Returns `row` with the increase of its counters, if both are sums of the same members."""
    if earlier is None or earlier.missing_members != row.missing_members:
        earlier = row
    return row._replace(
        delayed=max(row.delayed - earlier.delayed, 0),
        rejected=max(row.rejected - earlier.rejected, 0),
    )


def _text(prefix: bytes) -> str:
    return prefix.decode(errors="backslashreplace")


def _is_denied(error: Exception) -> bool:
    return isinstance(error, PermissionDeniedError) or getattr(error, "message", "") == _ANONYMOUS


def _reason(error: Exception) -> str:
    if _is_denied(error):
        return "permission denied; run as a user with the root role (--user)"
    if isinstance(error, NotSupportedError):
        return _UNSUPPORTED
    if isinstance(error, DeadlineError | TimeoutError):
        return "timed out"
    if isinstance(error, EtcdError):
        return describe_error(error, short=not isinstance(error, TlsError))
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


# ---- scraping -----------------------------------------------------------------------------------
# Reads /metrics from a client port, for members whose diagnostics RPC is missing or denied.


_BODY_BYTES_MAX: Final = 16 * 1024**2


class Scrape(NamedTuple):
    """The result of a request for /metrics."""

    text: str
    clock: tuple[float, float] | None
    """The offset of the server's clock and its maximum error, from the Date header."""
    certificate_expiry: float | None


def scrape(address: str, tls: Mapping[str, Any], timeout_s: float) -> Scrape:
    """Raises OSError, HTTPException or ValueError. Sends no password or token."""
    endpoint = Endpoint.parse(address, secure=bool(tls["ca"] or tls["cert"]))
    is_unix = endpoint.target.startswith("unix:")
    target = "localhost" if is_unix else endpoint.target
    with closing(http.client.HTTPConnection(target, timeout=timeout_s)) as connection:
        if is_unix:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(timeout_s)
            connection.sock.connect(endpoint.target.removeprefix("unix:"))
        else:
            connection.sock = connect(connection.host, connection.port, timeout_s)
        expiry = None
        if endpoint.secure:
            context = member_context(tls["ca"], tls["cert"], tls["key"], verify=tls["verify"])
            secured = context.wrap_socket(connection.sock, server_hostname=connection.host)
            connection.sock = secured
            expiry = _expiry(secured.getpeercert(binary_form=True))
        sent = time.time()
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        received = time.time()
        if response.status != http.HTTPStatus.OK:
            raise ValueError(f"/metrics returned HTTP status {response.status}")
        clock = None
        if date := response.getheader("Date"):
            # The header is rounded down to a second.
            offset = parsedate_to_datetime(date).timestamp() + 0.5 - (sent + received) / 2
            clock = offset, 0.5 + (received - sent) / 2
        return Scrape(response.read(_BODY_BYTES_MAX).decode(errors="replace"), clock, expiry)


def _expiry(certificate: bytes | None) -> float | None:
    from cryptography import x509

    if certificate is None:
        return None
    return x509.load_der_x509_certificate(certificate).not_valid_after_utc.timestamp()
