"""The Gateway service: API keys, usage plans and usage reports for external clients.

All of this data is stored in ordinary keys and accessed with the caller's permissions. A change
returns once every reachable member has applied it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping, Sequence
from contextlib import suppress
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.quotas.changes import (
    ClientChange,
    DesiredClient,
    PlanChange,
    client_changes,
    plan_changes,
)
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import (
    CLIENTS_PREFIX,
    PLANS_PREFIX,
    USAGE_PREFIX,
    client_key,
    plan_key,
    quota_key,
    read_api_key,
    read_client_name,
    read_plan_name,
    usage_key,
)
from kvstore.extensions.mesh.quotas.records import (
    DAY_MS,
    KEYS_MAX,
    PLAN_SERVICES_MAX,
    UNITS,
    USAGE_DAYS,
    ApiKey,
    Client,
    Plan,
    counts_of,
    decode_client,
    decode_plan,
    encode_client,
    encode_plan,
    make_plan,
)
from kvstore.extensions.mesh.quotas.usage import counted, day_of
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.keys import AsyncKV, delete_op, exists, prefix_end, put_op, unchanged
from kvstore.frontends.grpc.service import RpcService, rpc
from kvstore.model.names import ValidationError
from kvstore.pb import gateway_pb2 as pb
from kvstore.pb import rpc_pb2
from kvstore.security.tokens import digest_of, new_secret

OVERLAP_MAX_MS: Final = 365 * 86_400_000
"""Maximum time that an old key stays valid after rotation."""

_PAGE: Final = 1_000
"""Page size for range reads."""
_ROWS_MAX: Final = 20_000
"""Maximum rows in a usage response."""
_ATTEMPTS: Final = 5
"""Maximum attempts to update a client that is being modified concurrently."""
_CONTENDED: Final = EtcdError(
    Code.ABORTED, "gateway: the client was modified concurrently; nothing was changed, try again"
)

ClientUpdate = Callable[[Client], Client]

_FLUSH_METHOD: Final = "gateway_counted"
"""The peer RPC that makes a member write its usage counters."""
_FLUSH_TIMEOUT_S: Final = 1.0


class GatewayService(RpcService):
    """Implements kvstore.gateway.v1.Gateway."""

    path = "/kvstore.gateway.v1.Gateway/"
    error_prefix = "gateway"

    def __init__(
        self, context: ExtensionContext, write_usage: Callable[[], Awaitable[None]]
    ) -> None:
        """`write_usage` flushes this member's usage counters to the store."""
        self._store = context.store
        self._member = context.member
        self._write_usage = write_usage
        self._member.serve_peers(_FLUSH_METHOD, self._flush_usage)

    async def _flush_usage(self, _request: object) -> bool:
        await self._write_usage()
        return True

    # ---- plans ---------------------------------------------------------------------------------

    @rpc("SetPlan")
    async def _set_plan(self, request: pb.SetPlanRequest, call: Call) -> pb.SetPlanResponse:
        plan, unconfirmed = await self._write_plan(request.plan, call)
        return pb.SetPlanResponse(plan=plan, silent_members=unconfirmed)

    @rpc("PutPlan")
    async def _put_plan(self, request: pb.PutPlanRequest, call: Call) -> pb.PutPlanResponse:
        plan, unconfirmed = await self._write_plan(request.plan, call)
        return pb.PutPlanResponse(plan=plan, silent_members=unconfirmed)

    async def _write_plan(self, message: pb.Plan, call: Call) -> tuple[pb.Plan, Sequence[int]]:
        plan = _read_plan(message)
        write = rpc_pb2.TxnRequest(success=[put_op(plan_key(plan.name), encode_plan(plan))])
        unconfirmed = await self._write(call, write)
        return _plan_message(plan), unconfirmed or ()

    @rpc("ListPlans")
    async def _list_plans(self, _request: pb.ListPlansRequest, call: Call) -> pb.ListPlansResponse:
        response = pb.ListPlansResponse()
        keys = self._store.for_caller(call)
        async for plan in _decoded(keys, PLANS_PREFIX, decode_plan, response.problems):
            response.plans.append(_plan_message(plan))
        return response

    @rpc("DeletePlan")
    async def _delete_plan(self, request: pb.DeletePlanRequest, call: Call) -> bytes:
        name = read_plan_name(request.name)
        keys = self._store.for_caller(call)
        before = await keys.range(rpc_pb2.RangeRequest(key=plan_key(name)))
        if not before.kvs:
            raise _plan_not_found(name)
        clients = _decoded(keys, CLIENTS_PREFIX, decode_client, {})
        users = [each.name async for each in clients if each.plan == name]
        if users:
            user_names = ", ".join(users[:5]) + (" …" if users[5:] else "")
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"gateway: cannot delete plan {name}: it is used by {user_names}; move them to "
                "another plan first",
            )
        # A client may have been assigned to this plan in the meantime.
        write = rpc_pb2.TxnRequest(
            compare=[_unmodified_since(before.header.revision)], success=[delete_op(plan_key(name))]
        )
        if await self._write(call, write) is None:
            raise _CONTENDED
        return b""

    # ---- keys ----------------------------------------------------------------------------------

    @rpc("CreateKey")
    async def _create_key(self, request: pb.CreateKeyRequest, call: Call) -> pb.CreateKeyResponse:
        name, plan = read_client_name(request.client), read_plan_name(request.plan)
        keys = self._store.for_caller(call)
        await _require_plan(keys, plan)
        secret = new_secret()
        key = ApiKey(digest_of(secret), self._member.wall_ms())
        unconfirmed = await self._write(call, _put_client_txn(Client(name, plan, (key,)), 0))
        if unconfirmed is None:
            await _require_plan(keys, plan)
            raise _key_exists_error(name)
        return pb.CreateKeyResponse(client=name, plan=plan, key=secret, silent_members=unconfirmed)

    @rpc("ImportKey")
    async def _import_key(self, request: pb.ImportKeyRequest, call: Call) -> pb.ImportKeyResponse:
        name, plan = read_client_name(request.client), read_plan_name(request.plan)
        digest = digest_of(read_api_key(request.key))
        client = Client(name, plan, (ApiKey(digest, self._member.wall_ms()),))
        keys = self._store.for_caller(call)
        for _ in range(_ATTEMPTS):
            await _require_plan(keys, plan)
            before = await keys.range(rpc_pb2.RangeRequest(key=client_key(name)))
            if before.kvs:
                raise _key_exists_error(name)
            async for other in _decoded(keys, CLIENTS_PREFIX, decode_client, {}):
                if any(key.digest == digest for key in other.keys):
                    raise EtcdError(
                        Code.ALREADY_EXISTS,
                        f"gateway: this key already belongs to {other.name}; clients cannot share "
                        "a key, so use a different one",
                    )
            write = _put_client_txn(client, 0)
            write.compare.append(_unmodified_since(before.header.revision))
            unconfirmed = await self._write(call, write)
            if unconfirmed is not None:
                return pb.ImportKeyResponse(client=name, plan=plan, silent_members=unconfirmed)
        raise _CONTENDED

    @rpc("ListKeys")
    async def _list_keys(self, _request: pb.ListKeysRequest, call: Call) -> pb.ListKeysResponse:
        response = pb.ListKeysResponse()
        now_ms = self._member.wall_ms()
        keys = self._store.for_caller(call)
        async for client in _decoded(keys, CLIENTS_PREFIX, decode_client, response.problems):
            message = response.clients.add(name=client.name, plan=client.plan)
            for key in client.keys:
                if key.is_valid(now_ms):
                    message.keys.add(created_ms=key.created_ms, until_ms=key.until_ms)
        return response

    @rpc("ChangePlan")
    async def _change_plan(
        self, request: pb.ChangePlanRequest, call: Call
    ) -> pb.ChangePlanResponse:
        plan = read_plan_name(request.plan)
        await _require_plan(self._store.for_caller(call), plan)
        unconfirmed, _ = await self._change(call, request.client, lambda it: it._replace(plan=plan))
        return pb.ChangePlanResponse(silent_members=unconfirmed)

    @rpc("RotateKey")
    async def _rotate_key(self, request: pb.RotateKeyRequest, call: Call) -> pb.RotateKeyResponse:
        if not 0 <= request.overlap_ms <= OVERLAP_MAX_MS:
            raise ValidationError("the key overlap must be between 0 s and 365 days")
        secret = new_secret()
        now_ms = self._member.wall_ms()
        until_ms = now_ms + request.overlap_ms

        def change(client: Client) -> Client:
            old = [
                key._replace(until_ms=min(key.until_ms or until_ms, until_ms))
                for key in client.keys
                if key.is_valid(now_ms) and request.overlap_ms
            ]
            if len(old) >= KEYS_MAX:
                raise EtcdError(
                    Code.FAILED_PRECONDITION,
                    f"gateway: cannot rotate: {client.name} already has {len(old)} valid keys; "
                    "use `--overlap 0s` to expire them",
                )
            return client._replace(keys=(*old, ApiKey(digest_of(secret), now_ms)))

        unconfirmed, client = await self._change(call, request.client, change)
        return pb.RotateKeyResponse(
            client=client.name,
            plan=client.plan,
            key=secret,
            until_ms=until_ms,
            silent_members=unconfirmed,
        )

    @rpc("RevokeKey")
    async def _revoke_key(self, request: pb.RevokeKeyRequest, call: Call) -> pb.RevokeKeyResponse:
        name = read_client_name(request.client)
        write = rpc_pb2.TxnRequest(
            compare=[exists(client_key(name))],
            success=[
                delete_op(client_key(name)),
                delete_op(quota_key(name)),
                _delete_service_quotas(name),
            ],
        )
        unconfirmed = await self._write(call, write)
        if unconfirmed is None:
            raise _client_not_found(name)
        return pb.RevokeKeyResponse(silent_members=unconfirmed)

    # ---- declarative apply --------------------------------------------------------------------

    @rpc("Apply")
    async def _apply(self, request: pb.ApplyRequest, call: Call) -> pb.ApplyResponse:
        for _ in range(_ATTEMPTS):
            revision, index = await self._read_index(call)
            write, response = await asyncio.to_thread(
                _plan_apply, request, index, revision, self._member.wall_ms()
            )
            if request.dry_run or not write.success:
                return response
            if write.ByteSize() > self._store.max_request_bytes:
                raise ValidationError(
                    "the change is too large for one request; split the file and apply each part"
                )
            unconfirmed = await self._write(call, write)
            if unconfirmed is not None:
                response.silent_members.extend(unconfirmed)
                return response
        raise _CONTENDED

    async def _read_index(self, call: Call) -> tuple[int, PlanIndex]:
        """Reads all plans and clients. Returns them with a revision, and they are current if none
        was modified after it."""
        keys, index = self._store.for_caller(call), PlanIndex()
        first = await keys.range(rpc_pb2.RangeRequest(key=PLANS_PREFIX))
        for prefix in (PLANS_PREFIX, CLIENTS_PREFIX):
            async for kv in keys.scan_prefix(prefix, _PAGE):
                index.put(kv.key, kv.value)
        return first.header.revision, index

    # ---- usage ---------------------------------------------------------------------------------

    @rpc("GetUsage")
    async def _get_usage(self, request: pb.GetUsageRequest, call: Call) -> pb.GetUsageResponse:
        client = read_client_name(request.client) if request.client else ""
        days = min(request.days, USAGE_DAYS) if request.days > 0 else USAGE_DAYS
        keys = self._store.for_caller(call)
        # Check permissions first, so that an unauthorized caller cannot trigger a cluster-wide
        # flush.
        first = rpc_pb2.RangeRequest(key=USAGE_PREFIX, range_end=prefix_end(USAGE_PREFIX), limit=1)
        await keys.range(first)
        await self._member.call_peers(self._member.peers, _FLUSH_METHOD, 0, _FLUSH_TIMEOUT_S)
        with suppress(EtcdError, TimeoutError):
            async with asyncio.timeout(_FLUSH_TIMEOUT_S):
                await self._write_usage()
        await self._store.linearize()  # once, instead of a round trip to the leader for each day
        response = pb.GetUsageResponse()
        now_ms = self._member.wall_ms()
        for day in (day_of(now_ms - back * DAY_MS) for back in range(days)):
            start = usage_key(day, client)
            end = b"" if client else prefix_end(start)
            async for kv in keys.scan(start, end, _PAGE, serializable=True):
                for each in counted(kv.key, kv.value, by_hour=request.by_hour):
                    if len(response.usage) >= _ROWS_MAX:
                        response.more = True
                        return response
                    response.usage.add(**each._asdict())
        return response

    # ---- helpers ------------------------------------------------------------------------------

    async def _write(self, call: Call, request: rpc_pb2.TxnRequest) -> list[int] | None:
        """Runs a transaction. Returns the members that have not confirmed it, or None if its
        comparisons failed."""
        response = await self._store.for_caller(call).store(request)
        if not response.succeeded:
            return None
        return await self._member.wait_for_peers(response.header.revision)

    async def _change(
        self, call: Call, client_name: str, change: ClientUpdate
    ) -> tuple[list[int], Client]:
        """Updates a client, retrying on concurrent modification."""
        name = read_client_name(client_name)
        for _ in range(_ATTEMPTS):
            kv = await self._store.for_caller(call).get(client_key(name))
            if kv is None:
                raise _client_not_found(name)
            client = change(decode_client(name, kv.value))
            unconfirmed = await self._write(call, _put_client_txn(client, kv.mod_revision))
            if unconfirmed is not None:
                return unconfirmed, client
            await _require_plan(self._store.for_caller(call), client.plan)
        raise _CONTENDED


async def _require_plan(keys: AsyncKV, plan: str) -> None:
    if await keys.get(plan_key(plan)) is None:
        raise _plan_not_found(plan)


def _put_client_txn(client: Client, revision: int) -> rpc_pb2.TxnRequest:
    """Returns a transaction that writes a client if its plan exists and its key has mod revision
    `revision` (0 if absent)."""
    key = client_key(client.name)
    return rpc_pb2.TxnRequest(
        compare=[unchanged(key, revision), exists(plan_key(client.plan))],
        success=[put_op(key, encode_client(client))],
    )


def _delete_service_quotas(client: str) -> rpc_pb2.RequestOp:
    """Returns an operation that deletes a client's per-service quotas."""
    prefix = quota_key(client) + b"/"
    deletion = rpc_pb2.DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix))
    return rpc_pb2.RequestOp(request_delete_range=deletion)


def _plan_apply(
    request: pb.ApplyRequest, index: PlanIndex, revision: int, now_ms: int
) -> tuple[rpc_pb2.TxnRequest, pb.ApplyResponse]:
    """Returns the transaction that applies a file, and the response if it succeeds."""
    desired_plans = [_read_plan(each) for each in request.plans]
    desired_clients = [
        DesiredClient(read_client_name(each.name), read_plan_name(each.plan), tuple(each.sha256))
        for each in request.clients
    ]
    plans = plan_changes(index, desired_plans)
    clients = client_changes(index, desired_clients, [each.name for each in desired_plans], now_ms)
    return _apply_txn(plans, clients, revision), pb.ApplyResponse(
        plans=map(_plan_change, plans), clients=map(_client_change, clients)
    )


def _apply_txn(
    plans: Sequence[PlanChange], clients: Sequence[ClientChange], revision: int
) -> rpc_pb2.TxnRequest:
    """Returns a transaction that writes the differences if nothing has changed since `revision`."""
    changed = (each.after for each in plans if each.before != each.after)
    write = rpc_pb2.TxnRequest(
        compare=[
            _unmodified_since(revision, PLANS_PREFIX),
            _unmodified_since(revision, CLIENTS_PREFIX),
        ],
        success=[put_op(plan_key(each.name), encode_plan(each)) for each in changed],
    )
    new_plans = {each.after.name for each in plans}
    for client in clients:
        if client.before != client.after:
            write.success.append(put_op(client_key(client.after.name), encode_client(client.after)))
            # Do not recreate a client that was revoked in the meantime.
            if client.before is not None:
                write.compare.append(exists(client_key(client.after.name)))
    needed = {client.after.plan for client in clients} - new_plans
    write.compare.extend(exists(plan_key(each)) for each in sorted(needed))
    return write


def _unmodified_since(revision: int, prefix: bytes = CLIENTS_PREFIX) -> rpc_pb2.Compare:
    """Returns a comparison that holds if no key under `prefix` was created or modified after
    `revision`."""
    return rpc_pb2.Compare(
        key=prefix,
        range_end=prefix_end(prefix),
        target=rpc_pb2.Compare.MOD,
        result=rpc_pb2.Compare.LESS,
        mod_revision=revision + 1,
    )


def _key_exists_error(name: str) -> EtcdError:
    advice = f"create a new one with `kvstore gateway key rotate {name}`"
    return EtcdError(Code.ALREADY_EXISTS, f"gateway: client {name} already has a key; {advice}")


def _client_not_found(name: str) -> EtcdError:
    return EtcdError(Code.NOT_FOUND, f"gateway: client {name} not found")


def _plan_not_found(name: str) -> EtcdError:
    advice = f"create it with `kvstore gateway plan set {name} --per-minute 1000`"
    return EtcdError(Code.NOT_FOUND, f"gateway: plan {name} not found; {advice}")


def _read_plan(message: pb.Plan) -> Plan:
    if (count := len(message.quotas)) > PLAN_SERVICES_MAX:
        raise ValidationError(f"too many quotas in the plan: {count} (maximum {PLAN_SERVICES_MAX})")
    quotas = {each.service: _read_limits(each) for each in message.quotas}
    if len(quotas) < len(message.quotas):
        raise ValidationError("the plan has more than one quota for the same service")
    return make_plan(read_plan_name(message.name), _read_limits(message), message.services, quotas)


def _read_limits(message: pb.Plan | pb.ServiceQuota) -> dict[str, int]:
    return {unit: getattr(message, f"per_{unit}") for unit in UNITS}


def _plan_change(change: PlanChange) -> pb.AppliedPlan:
    is_changed = change.before != change.after
    before = _plan_message(change.before) if is_changed and change.before else None
    return pb.AppliedPlan(plan=_plan_message(change.after), outcome=_outcome(change), before=before)


def _client_change(change: ClientChange) -> pb.AppliedClient:
    return pb.AppliedClient(
        name=change.after.name,
        plan=change.after.plan,
        outcome=_outcome(change),
        plan_before=change.before.plan if change.before else "",
        new_keys=change.new_keys,
        ended_keys=change.revoked_keys,
    )


def _outcome(change: PlanChange | ClientChange) -> pb.Outcome:
    if change.before is None:
        return pb.CREATED
    return pb.UNCHANGED if change.before == change.after else pb.CHANGED


def _plan_message(plan: Plan) -> pb.Plan:
    return pb.Plan(
        name=plan.name,
        services=plan.services,
        quotas=[pb.ServiceQuota(service=it, **counts_of(limits)) for it, limits in plan.quotas],
        **counts_of(plan.limits),
    )


async def _decoded[T](
    keys: AsyncKV,
    prefix: bytes,
    decode: Callable[[str, bytes], T],
    problems: MutableMapping[str, str],
) -> AsyncIterator[T]:
    """Yields the decoded values under a prefix, and records undecodable ones in `problems`."""
    async for kv in keys.scan_prefix(prefix, _PAGE):
        try:
            value = decode(kv.key.removeprefix(prefix).decode(errors="replace"), kv.value)
        except ValidationError as error:
            problems[kv.key.decode(errors="replace")] = str(error)
        else:
            yield value
