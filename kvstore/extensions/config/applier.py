"""Commits an apply or a rollback, together with its version, as one transaction.

The transaction is conditional on the keys that it changes, and on the histories of all prefixes
that overlap with its own. Two requests therefore never leave a mixture of their files. If a
condition fails, the request is planned again.

The member proposes the transaction itself, because its client may not write the history. The
client's permissions are checked when it is applied, and the quotas of keys apply as for the client.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from kvstore.errors import COMPACTED, NO_SPACE, Code, EtcdError, detach
from kvstore.extensions.config import limits
from kvstore.extensions.config.history import History
from kvstore.extensions.config.plan import Plan, Values, add_changes, make_plan
from kvstore.extensions.config.retention import VersionIndex, versions_to_delete
from kvstore.extensions.config.scope import Contents, Scope, invalid
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.user_keys import quoted
from kvstore.pb import config_pb2 as pb
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.store.statemachine.auth.principal import MEMBER_FOR_CLIENT, Principal, delegate_of
from kvstore.store.statemachine.features import TEAMS

if TYPE_CHECKING:
    from kvstore.api.context import ExtensionContext

type Desired = Callable[[Contents, Sequence[pb.Version]], Awaitable[tuple[Values, str]]]
"""Returns the values that a request wants in a state, and the message to record by default."""

_KEY_OVERHEAD_BYTES = 256


class Applier:
    """Carries out one request."""

    def __init__(
        self,
        context: ExtensionContext,
        index: VersionIndex,
        scope: Scope,
        principal: Principal | None,
        options: pb.Options,
    ) -> None:
        self._context = context
        self._store = context.store
        self._index = index
        self._scope = scope
        self._principal = principal
        self._options = options
        self._history = History(context.store, scope.prefix)
        _check_length("message", options.message, limits.MESSAGE_BYTES_MAX)
        _check_length("author", options.author, limits.AUTHOR_BYTES_MAX)

    async def apply(self, values: Values, *, prune: bool) -> pb.Result:
        """Writes `values`, and with `prune` deletes the other keys."""

        async def desired(contents: Contents, _: Sequence[pb.Version]) -> tuple[Values, str]:
            return {**dict.fromkeys(contents.values), **values} if prune else values, ""

        return await self._run(desired)

    async def rollback(self, number: int | None) -> pb.Result:
        """Returns the applied keys to a version, or else undoes the changes of the latest one."""
        history = self._history

        async def desired(contents: Contents, versions: Sequence[pb.Version]) -> tuple[Values, str]:
            if number is not None:
                values = await history.values_of_version(versions, number, contents.revision)
                return values, f"Roll back to version {number}"
            if not versions:
                raise history.not_found(versions, 0)
            latest = versions[-1].number
            return await history.undo(latest, contents.revision), f"Undo version {latest}"

        return await self._run(desired)

    async def _run(self, desired: Desired) -> pb.Result:
        for _ in range(limits.ATTEMPTS_MAX):
            try:
                if (result := await self._attempt(desired)) is not None:
                    return result
            except EtcdError as error:
                if error == NO_SPACE:
                    raise NO_SPACE.with_detail(
                        "every change of a configuration stores a version; free space with "
                        "`kvstore del`, or raise --quota-backend-bytes"
                    ) from None
                if error != COMPACTED:
                    raise
                detach(error)
            await asyncio.sleep(random.uniform(0, limits.RETRY_DELAY_S))
        raise EtcdError(
            Code.ABORTED,
            f"kvstore: cannot change {quoted(self._scope.prefix)}: other clients keep changing the "
            "same keys, so nothing was written; try again, or leave those keys out",
        )

    async def _attempt(self, desired: Desired) -> pb.Result | None:
        """Returns None if another client has changed a key in the meantime."""
        revision, versions = await self._history.versions()
        self._permit()
        contents = await self._scope.read(self._store, revision)
        values, default_message = await desired(contents, versions)
        plan = await make_plan(self._scope, contents, values)
        self._check_unchanged(plan)
        result = pb.Result(kept=plan.kept, fingerprint=plan.fingerprint)
        await add_changes(result, plan.changed, contents.values, plan.changed)
        if self._options.dry_run or not plan.changed:
            return result

        version = self._describe(plan, versions, default_message)
        txn = await self._transaction(plan, versions, version)
        self._permit()
        version.revision = await self._store.transact(txn.SerializeToString(), self._writer())
        result.version.CopyFrom(version)
        return result if version.revision else None

    def _writer(self) -> Principal:
        """Returns the transaction's principal. `auth enable` enables the feature."""
        if self._store.has_feature(TEAMS):
            return delegate_of(self._principal, self._scope.spans)
        return MEMBER_FOR_CLIENT

    def _permit(self) -> None:
        permissions = self._context.access.permissions(self._principal)
        self._scope.permit(permissions, writing=not self._options.dry_run)

    def _check_unchanged(self, plan: Plan) -> None:
        expected = self._options.if_unchanged
        if expected and expected != plan.fingerprint:
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"kvstore: the keys under {quoted(self._scope.prefix)} or the requested changes "
                f"differ from those of the diff {expected[:40]!r}, so nothing was written; review "
                "the diff again",
            )

    def _describe(self, plan: Plan, earlier: Sequence[pb.Version], message: str) -> pb.Version:
        """Returns the new version, without its size and revision."""
        user = self._principal.user if self._principal and self._context.access.enabled else ""
        added = len(plan.changed.keys() - plan.contents.values.keys())
        deleted = list(plan.changed.values()).count(None)
        return pb.Version(
            number=earlier[-1].number + 1 if earlier else 1,
            time_ms=self._context.member.wall_ms(),
            author=user or self._options.author,
            is_authenticated=bool(user),
            message=self._options.message or message,
            added=added,
            modified=len(plan.changed) - added - deleted,
            deleted=deleted,
        )

    async def _transaction(
        self, plan: Plan, earlier: Sequence[pb.Version], version: pb.Version
    ) -> TxnRequest:
        """Returns the transaction of a plan. Raises EtcdError if the store has no room for it."""
        txn, prefix, contents = TxnRequest(), self._scope.prefix, plan.contents
        self._history.require_no_version_since(txn, contents.revision)
        relied_on = plan.changed.keys() | (contents.values if self._options.if_unchanged else ())
        async for name in time_sliced(sorted(relied_on)):
            mod_revision = contents.mod_revisions.get(name, 0)
            txn.compare.add(key=prefix + name, target=Compare.MOD, mod_revision=mod_revision)

        cost_bytes = 0
        async for name, value in time_sliced(plan.changed.items()):
            operation = txn.success.add()
            if value is None:
                operation.request_delete_range.key = prefix + name
            else:
                operation.request_put.key, operation.request_put.value = prefix + name, value
                cost_bytes += _KEY_OVERHEAD_BYTES + len(prefix) + len(name) + len(value)

        await self._record(txn, plan, earlier, version)
        self._store.check_quota(cost_bytes + version.size_bytes)
        return txn

    async def _record(
        self, txn: TxnRequest, plan: Plan, earlier: Sequence[pb.Version], version: pb.Version
    ) -> None:
        """Makes `txn` store the version, and delete those that no longer fit."""
        stored, revision = plan.contents.values, plan.contents.revision
        applied = await self._history.values(earlier[-1].number, revision) if earlier else {}
        values = {
            name: value
            for name, value in (stored | plan.changed).items()
            if value is not None and (name in plan.desired or name in applied)
        }
        undo = {name: stored.get(name) for name in plan.changed}
        await self._history.append(txn, version, values, undo)
        obsolete = await versions_to_delete(
            self._index, self._scope.prefix, [*earlier, version], self._store.records_limit_bytes
        )
        for prefix, number in obsolete.items():
            History(self._store, prefix).delete(txn, number)


def _check_length(what: str, text: str, bytes_max: int) -> None:
    if (size := len(text.encode())) > bytes_max:
        raise invalid(f"the {what} is too long: {size} bytes (limit {bytes_max})")
