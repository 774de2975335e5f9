"""The asyncio client: key-value, watch, lease, cluster and maintenance operations."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from typing import TYPE_CHECKING

import grpc

from kvstore.client import lazy, operations, recipes
from kvstore.client.aio.connection import AsyncConnection, as_method
from kvstore.client.aio.context_manager import ContextManagerBase
from kvstore.client.aio.platform import auto_start, in_thread
from kvstore.client.base import ClientBase
from kvstore.client.call import Unary
from kvstore.client.errors import KvError, StaleSnapshotError
from kvstore.client.keys import Key, span
from kvstore.client.limits import LOGINS_PER_CALL, SCAN_PAGE
from kvstore.client.paging import smaller_page
from kvstore.client.requests import watch_request
from kvstore.client.txn import Txn
from kvstore.client.values import (
    AlarmsResult,
    AlarmType,
    EndpointHealth,
    KeyValue,
    SnapshotInfo,
    TxnResult,
    WatchFilter,
)
from kvstore.pb import rpc_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client.aio.lease import AsyncLease
    from kvstore.client.aio.recipes import AsyncRecipes
    from kvstore.client.aio.watch import AsyncWatch
    from kvstore.client.registry.aio import AsyncRegistry
    from kvstore.client.snapshots import Target
else:
    AsyncRecipes = lazy.methods_of("kvstore.client.aio.recipes", "AsyncRecipes", lazy.RECIPES)

__all__ = ("AsyncBoundTxn", "AsyncClient")


class AsyncBoundTxn(Txn):
    """A `Txn` that is bound to a client and can be committed."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__()
        self._client = client

    async def commit(self, *, timeout: float | None = None) -> TxnResult:
        """Executes the transaction.

        Args:
            timeout: Timeout in seconds. Defaults to the client's timeout.

        Returns:
            Whether the conditions held, and the results of the branch that ran.

        Raises:
            KvError: The request failed. Its `outcome` shows whether the writes may have been
                applied.
        """
        return await self._client.call(self.build(timeout))


class AsyncClient(ContextManagerBase, AsyncRecipes, ClientBase[AsyncConnection]):
    """A client for an etcd v3 cluster that can be shared between tasks.

    Call `close` when done, or use the client as a context manager. Any method that sends a request
    can raise a `KvError`, such as `UnavailableError` or `DeadlineError`, in addition to the
    exceptions that it lists.
    """

    put = as_method(operations.put)
    get = as_method(operations.get)
    range = as_method(operations.range)
    get_prefix = as_method(operations.get_prefix)
    delete = as_method(operations.delete)
    delete_prefix = as_method(operations.delete_prefix)
    compact = as_method(operations.compact)
    lease_grant = as_method(operations.lease_grant)
    lease_revoke = as_method(operations.lease_revoke)
    lease_time_to_live = as_method(operations.lease_time_to_live)
    leases = as_method(operations.leases)
    keep_alive_once = as_method(operations.keep_alive_once)
    member_list = as_method(operations.member_list)
    member_add = as_method(operations.member_add)
    member_remove = as_method(operations.member_remove)
    member_update = as_method(operations.member_update)
    member_promote = as_method(operations.member_promote)
    status = as_method(operations.status)
    alarms = as_method(operations.alarms)
    alarm = as_method(operations.alarm)
    defragment = as_method(operations.defragment)
    hash_kv = as_method(operations.hash_kv)

    _connect = AsyncConnection
    _registry: AsyncRegistry | None = None

    @property
    def registry(self) -> AsyncRegistry:
        """The client for the service registry."""
        if self._registry is None:
            # Imported lazily: the registry accounts for a fifth of the import time, and many
            # applications do not use it.
            from kvstore.client.registry.aio import AsyncRegistry

            self._registry = self._connection.singleton(AsyncRegistry)
        return self._registry

    async def close(self) -> None:
        """Cancels watches, stops renewing leases, and closes all connections.

        Background tasks are stopped too. Leases are not revoked. Idempotent.
        """
        await self._connection.close()

    _on_exit = close

    async def call[T](self, call: Unary[T]) -> T:
        """Executes an operation, with failover and with retries where they are safe.

        Args:
            call: An operation, such as one built by `kvstore.client.users`.

        Returns:
            The result of the operation.
        """
        return await self._connection.call(call)

    async def scan(
        self, prefix: Key, *, revision: int = 0, page: int = SCAN_PAGE, keys_only: bool = False
    ) -> AsyncIterator[KeyValue]:
        """Iterates over all keys with a prefix, reading them in pages from a single revision.

        Args:
            prefix: Key prefix. An empty prefix matches all keys.
            revision: Revision to read at, or 0 for the revision that is current at the first
                request.
            page: Maximum number of keys per request.
            keys_only: Omit the values.

        Yields:
            The key-value pairs, in key order.

        Raises:
            CompactedError: The revision was compacted before the scan finished.
        """
        start, end = span(prefix, prefix=True)
        while True:
            try:
                result = await self.range(
                    start, range_end=end, revision=revision, limit=page, keys_only=keys_only
                )
            except KvError as error:
                page = smaller_page(page, error)
                continue
            for kv in result.kvs:
                yield kv
            if not result.more:
                return
            if not result.kvs:
                raise recipes.unexpected_response()
            revision = revision or result.header.revision
            start = result.kvs[-1].key + b"\0"

    def txn(self) -> AsyncBoundTxn:
        """Returns a new transaction builder; see `Txn`.

        Example: `await client.txn().when(...).then(...).otherwise(...).commit()`.
        """
        return AsyncBoundTxn(self)

    def watch(
        self,
        key: Key,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: Key = b"",
        start_revision: int = 0,
        prev_kv: bool = False,
        filters: Iterable[WatchFilter] = (),
        progress_notify: bool = False,
        fragment: bool = False,
        require_leader: bool = False,
        timeout: float | None = None,
    ) -> AsyncWatch:
        """Watches a key or a range of keys for changes.

        The watch is ready once the server has accepted it, so no later change is missed. Reading
        from it raises `WatchCompacted` if a revision that it needs has been compacted.

        Args:
            key: Key to watch, or the start of the range.
            prefix: Watch all keys that start with `key`.
            from_key: Watch all keys greater than or equal to `key`.
            range_end: Exclusive end of the range.
            start_revision: First revision to deliver, or 0 for future changes only.
            prev_kv: Include the previous key-value pair in each event.
            filters: Event types to omit.
            progress_notify: Periodically deliver responses without events.
            fragment: Let the server split large revisions into fragments, which the client
                reassembles.
            require_leader: Fail with `NoLeaderError` if no endpoint has a leader, instead of
                waiting for one.
            timeout: Seconds to wait for the server to accept the watch. Defaults to the client's
                timeout.

        Returns:
            An iterator over `WatchResponse` objects. Cancel it, or use it as a context manager.

        Raises:
            ValueError: More than one of `prefix`, `from_key` and `range_end` is set.
            WatchCanceled: The server rejected the watch.
        """
        from kvstore.client.aio.watch import AsyncWatch

        create = watch_request(
            key,
            prefix=prefix,
            from_key=from_key,
            range_end=range_end,
            start_revision=start_revision,
            prev_kv=prev_kv,
            filters=filters,
            progress_notify=progress_notify,
            fragment=fragment,
        )
        return auto_start(
            AsyncWatch(self._connection, create, require_leader=require_leader, timeout=timeout)
        )

    def lease(
        self,
        ttl: int,
        *,
        lease_id: int = 0,
        keep_alive: bool = True,
        timeout: float | None = None,
    ) -> AsyncLease:
        """Grants a lease and, by default, keeps it alive in the background.

        Args:
            ttl: Time to live in seconds.
            lease_id: ID to request, or 0 to let the server choose.
            keep_alive: Renew the lease automatically.
            timeout: Timeout of the grant in seconds. Defaults to the client's timeout.

        Returns:
            The lease. Used as a context manager, it is revoked on exit.

        Raises:
            LeaseExistsError: `lease_id` is already in use.

        With asyncio, await the result or enter it: `async with client.lease(10) as lease`.
        """
        from kvstore.client.aio.lease import AsyncLease

        return auto_start(
            AsyncLease(
                self._connection, ttl=ttl, lease_id=lease_id, keep_alive=keep_alive, timeout=timeout
            )
        )

    def keep_alive(self, lease_id: int, *, timeout: float | None = None) -> AsyncLease:
        """Starts renewing an existing lease in the background.

        Args:
            lease_id: ID of the lease.
            timeout: Timeout of the first renewal in seconds. Defaults to the client's timeout.

        Returns:
            The lease. Used as a context manager, it is revoked on exit.

        Raises:
            LeaseNotFoundError: The lease does not exist.
        """
        from kvstore.client.aio.lease import AsyncLease

        return auto_start(
            AsyncLease(self._connection, lease_id=lease_id, existing=True, timeout=timeout)
        )

    async def sync_endpoints(self, *, timeout: float | None = None) -> tuple[str, ...]:
        """Replaces the endpoints with the client URLs of the cluster's voting members.

        Args:
            timeout: Timeout in seconds. Defaults to the client's timeout.

        Returns:
            The new endpoints.
        """
        return self._update_endpoints(await self.member_list(timeout=timeout))

    async def health(self, endpoint: str = "", *, timeout: float | None = None) -> EndpointHealth:
        """Checks that an endpoint serves linearizable reads and has no active alarms.

        Args:
            endpoint: Endpoint to check. Defaults to the current endpoint.
            timeout: Timeout in seconds. Defaults to the client's timeout.

        Returns:
            The result of the check. A failed request is reported in its `error` field, not raised.
        """
        endpoint = endpoint or self._connection.rotation.current.text
        return await self._connection.run(recipes.health(endpoint, timeout, self._connection.clock))

    async def move_leader(self, target_id: int, *, timeout: float | None = None) -> int:
        """Transfers leadership to another member.

        Args:
            target_id: Member ID of the new leader.
            timeout: Timeout of each request in seconds. Defaults to the client's timeout.

        Returns:
            The member ID of the previous leader.

        Raises:
            KvError: None of the client's endpoints is the leader (code `FAILED_PRECONDITION`).
        """
        return await self._connection.run(recipes.move_leader(self.endpoints, target_id, timeout))

    async def alarm_disarm(
        self,
        *,
        type: AlarmType = AlarmType.NONE,
        member_id: int = 0,
        timeout: float | None = None,
    ) -> AlarmsResult:
        """Clears active alarms.

        Args:
            type: Alarm type to clear, or `AlarmType.NONE` for all types.
            member_id: Member whose alarms to clear, or 0 for all members.
            timeout: Timeout of each request in seconds. Defaults to the client's timeout.

        Returns:
            The alarms that were cleared.
        """
        return await self._connection.run(recipes.disarm(type, member_id, timeout))

    async def snapshot(
        self,
        target: Target,
        *,
        endpoint: str = "",
        progress: Callable[[int, int], None] | None = None,
        timeout: float | None = None,
        allow_stale: bool = False,
    ) -> SnapshotInfo:
        """Downloads and verifies a snapshot of a member's database.

        Args:
            target: Path or binary file object to write to. A path is created only when the snapshot
                is complete.
            endpoint: Member to download from. By default, the client fails over between its
                endpoints until data arrives.
            progress: Called with the received and the remaining bytes after each chunk.
            timeout: Timeout in seconds. There is none by default.
            allow_stale: Accept a snapshot that may lack acknowledged writes, as from a member
                without a quorum. The result's `warning` then gives the reason.

        Returns:
            The size, version and SHA-256 checksum of the snapshot.

        Raises:
            SnapshotCorruptError: The snapshot is incomplete or its checksum does not match.
            StaleSnapshotError: The snapshot may lack acknowledged writes.
        """
        from kvstore.client.snapshots import SNAPSHOT, SnapshotCheck, SnapshotTarget

        connection = self._connection
        with SnapshotTarget(target) as out:
            attempts_left = 1 if endpoint else len(connection.rotation.all)
            logins = 0
            while True:
                selected = connection.endpoint(endpoint)
                check = SnapshotCheck(allow_stale=allow_stale)
                metadata = await connection.ensure_logged_in()
                attempts_left -= 1
                try:
                    stream = connection.open_stream(
                        selected, SNAPSHOT, pb.SnapshotRequest(), timeout=timeout, metadata=metadata
                    )
                    try:
                        async for message in stream:
                            blob, remaining_bytes = check.feed(message)
                            await in_thread(out.write, blob)
                            if progress is not None:
                                progress(check.received_bytes, remaining_bytes)
                        info = check.finish()
                        await in_thread(out.finish)
                        return info
                    finally:
                        stream.cancel()
                except StaleSnapshotError:
                    if attempts_left <= 0 or check.received_bytes:
                        raise
                    connection.rotation.failed(selected)
                except grpc.RpcError as failure:
                    error = await connection.handle_failure(failure, selected)
                    if logins < LOGINS_PER_CALL and connection.login.handle_stale_token(
                        error, metadata
                    ):
                        logins += 1
                        attempts_left += 1
                    if attempts_left <= 0 or check.received_bytes:
                        raise error from None
