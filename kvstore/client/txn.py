"""The transaction builder, with its conditions and operations.

    Txn().when(Version("k") == 0).then(Put("k", "v")).otherwise(Get("k"))

A `Txn` can be used as an operation, so transactions can be nested.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Self

from kvstore.client.call import Effect, Unary
from kvstore.client.keys import Key, span
from kvstore.client.requests import delete_request, put_request, range_request
from kvstore.client.values import SortOrder, SortTarget, TxnResult, txn_result
from kvstore.pb import rpc_pb2 as pb

__all__ = (
    "Compare",
    "CreateRevision",
    "Delete",
    "Get",
    "LeaseOf",
    "ModRevision",
    "Op",
    "Put",
    "Txn",
    "Value",
    "Version",
)


class Compare:
    """A transaction condition, created by a comparison such as `Version("k") == 0`."""

    __slots__ = ("message",)

    def __init__(self, message: pb.Compare) -> None:
        self.message = message

    def __bool__(self) -> bool:
        raise TypeError(
            "a Compare has no truth value, because the server evaluates it; pass it to "
            "Txn.when(...)"
        )


class _Subject[V]:
    """A field of a key to compare. For a range, the comparison must hold for every key."""

    __slots__ = ("_end", "_key")
    _target = pb.Compare.VERSION
    _field = ""

    def __init__(
        self, key: Key, *, prefix: bool = False, from_key: bool = False, range_end: Key = b""
    ) -> None:
        self._key, self._end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)

    def _compare(self, result: pb.Compare.CompareResult, operand: object) -> Compare:
        if isinstance(operand, str):
            operand = operand.encode()
        fields: dict[str, Any] = {self._field: operand}
        return Compare(
            pb.Compare(
                result=result,
                target=self._target,
                key=self._key,
                range_end=self._end,
                **fields,
            )
        )

    def __eq__(self, operand: V) -> Compare:  # type: ignore[override]
        return self._compare(pb.Compare.EQUAL, operand)

    def __ne__(self, operand: V) -> Compare:  # type: ignore[override]
        return self._compare(pb.Compare.NOT_EQUAL, operand)

    def __gt__(self, operand: V) -> Compare:
        return self._compare(pb.Compare.GREATER, operand)

    def __lt__(self, operand: V) -> Compare:
        return self._compare(pb.Compare.LESS, operand)

    __hash__ = None  # type: ignore[assignment]  # == returns a Compare, not a bool


class Version(_Subject[int]):
    """Compares the number of writes since the key was created; 0 if it does not exist."""

    __slots__ = ()
    _target, _field = pb.Compare.VERSION, "version"


class CreateRevision(_Subject[int]):
    """Compares the revision at which the key was created; 0 if it does not exist."""

    __slots__ = ()
    _target, _field = pb.Compare.CREATE, "create_revision"


class ModRevision(_Subject[int]):
    """Compares the revision at which the key was last modified; 0 if it does not exist."""

    __slots__ = ()
    _target, _field = pb.Compare.MOD, "mod_revision"


class Value(_Subject[Key]):
    """Compares the key's value bytewise. Every comparison is false if the key does not exist."""

    __slots__ = ()
    _target, _field = pb.Compare.VALUE, "value"


class LeaseOf(_Subject[int]):
    """Compares the ID of the key's lease; 0 if it has none."""

    __slots__ = ()
    _target, _field = pb.Compare.LEASE, "lease"


class Op:
    """An operation inside a transaction."""

    __slots__ = ("message",)

    def __init__(self, message: pb.RequestOp) -> None:
        self.message = message


class Put(Op):
    """Writes a key in a transaction. The options are the same as for `Client.put`."""

    __slots__ = ()

    def __init__(
        self,
        key: Key,
        value: Key = b"",
        *,
        lease: int = 0,
        prev_kv: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
    ) -> None:
        request = put_request(
            key,
            value,
            lease=lease,
            prev_kv=prev_kv,
            ignore_value=ignore_value,
            ignore_lease=ignore_lease,
        )
        super().__init__(pb.RequestOp(request_put=request))


class Get(Op):
    """Reads keys in a transaction. The options are the same as for `Client.range`."""

    __slots__ = ()

    def __init__(
        self,
        key: Key,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: Key = b"",
        limit: int = 0,
        revision: int = 0,
        sort_order: SortOrder = SortOrder.NONE,
        sort_target: SortTarget = SortTarget.KEY,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
    ) -> None:
        request = range_request(
            key,
            prefix=prefix,
            from_key=from_key,
            range_end=range_end,
            limit=limit,
            revision=revision,
            sort_order=sort_order,
            sort_target=sort_target,
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
            min_mod_revision=min_mod_revision,
            max_mod_revision=max_mod_revision,
            min_create_revision=min_create_revision,
            max_create_revision=max_create_revision,
        )
        super().__init__(pb.RequestOp(request_range=request))


class Delete(Op):
    """Deletes keys in a transaction. The options are the same as for `Client.delete`."""

    __slots__ = ()

    def __init__(
        self,
        key: Key,
        *,
        prefix: bool = False,
        from_key: bool = False,
        range_end: Key = b"",
        prev_kv: bool = False,
    ) -> None:
        request = delete_request(
            key, prefix=prefix, from_key=from_key, range_end=range_end, prev_kv=prev_kv
        )
        super().__init__(pb.RequestOp(request_delete_range=request))


class Txn:
    """A builder for an atomic if-then-else transaction. All its writes share one revision.

    `when`, `then` and `otherwise` can each be called repeatedly to add more items.
    """

    def __init__(self) -> None:
        self._request = pb.TxnRequest()

    def when(self, *conditions: Compare | Iterable[Compare]) -> Self:
        """Adds conditions. A transaction without conditions runs its `then` branch.

        Args:
            *conditions: Comparisons, or lists of them such as a lock's `guard()`.

        Returns:
            This builder.
        """
        for each in conditions:
            several = (each,) if isinstance(each, Compare) else each
            self._request.compare.extend(one.message for one in several)
        return self

    def then(self, *operations: Op | Txn) -> Self:
        """Adds operations that run if all conditions are true.

        Args:
            *operations: `Put`, `Get`, `Delete` or nested `Txn` objects.

        Returns:
            This builder.
        """
        self._request.success.extend(map(_operation, operations))
        return self

    def otherwise(self, *operations: Op | Txn) -> Self:
        """Adds operations that run if any condition is false.

        Args:
            *operations: `Put`, `Get`, `Delete` or nested `Txn` objects.

        Returns:
            This builder.
        """
        self._request.failure.extend(map(_operation, operations))
        return self

    def build(self, timeout: float | None = None) -> Unary[TxnResult]:
        """Builds the RPC. A read-only transaction is retried like any other read.

        Args:
            timeout: Timeout in seconds. Defaults to the client's timeout.

        Returns:
            An operation to pass to `Client.call`.
        """
        request = self._request
        effect = Effect.READ if _reads_only(request) else Effect.WRITE
        return Unary.of(request, effect, txn_result, timeout)

    @property
    def request(self) -> pb.TxnRequest:
        """The protobuf request as built so far."""
        return self._request


def _operation(operation: Op | Txn) -> pb.RequestOp:
    if isinstance(operation, Txn):
        return pb.RequestOp(request_txn=operation.request)
    return operation.message


def _reads_only(request: pb.TxnRequest) -> bool:
    return all(
        op.HasField("request_range") or (op.HasField("request_txn") and _reads_only(op.request_txn))
        for op in (*request.success, *request.failure)
    )
