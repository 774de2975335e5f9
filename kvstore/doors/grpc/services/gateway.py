"""The Gateway service: API keys, usage plans and usage reports for external clients.

All of this data is stored in ordinary keys and accessed with the caller's permissions. A change
returns once every reachable member has applied it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, MutableMapping, Sequence
from typing import Final, TypeVar

from kvstore.doors.grpc.all_members import AllMembers
from kvstore.doors.grpc.call import Call
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.keys import Keys, deleting, exists, prefix_end, putting, unchanged
from kvstore.doors.grpc.service import Service, answers
from kvstore.errors import Code, EtcdError
from kvstore.mesh.plans.book import Book
from kvstore.mesh.plans.limits import KEYS_MAX, OVERLAP_MAX_MS, USAGE_DAYS
from kvstore.mesh.plans.names import (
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
from kvstore.mesh.plans.records import (
    DAY_MS,
    UNITS,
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
from kvstore.mesh.plans.usage import counted, day_of
from kvstore.mesh.plans.wanted import (
    ClientChange,
    PlanChange,
    WantedClient,
    client_changes,
    plan_changes,
)
from kvstore.model.names import Invalid
from kvstore.pb import gateway_pb2 as pb
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.security.tokens import digest_of, new_secret
from kvstore.store.node.node import Node

__all__ = ("GatewayService",)

_PAGE: Final = 1_000
"""Page size for range reads."""
_ROWS_MAX: Final = 20_000
"""Maximum rows in a usage response."""
_ATTEMPTS: Final = 5
"""Maximum attempts to update a client that is being modified concurrently."""
_CONTENDED: Final = EtcdError(
    Code.ABORTED, "gateway: the client was modified concurrently; nothing was changed, try again"
)

Change = Callable[[Client], Client]
T = TypeVar("T")


class GatewayService(Service):
    """Implements kvstore.gateway.v1.Gateway."""

    path = "/kvstore.gateway.v1.Gateway/"
    speaker = "gateway"

    def __init__(self, node: Node, guard: Guard, members: AllMembers) -> None:
        super().__init__(node, guard)
        self._members = members

    # ---- plans ---------------------------------------------------------------------------------

    @answers("SetPlan")
    async def _set_plan(self, request: pb.SetPlanRequest, call: Call) -> pb.SetPlanResponse:
        plan, silent = await self._write_plan(request.plan, call)
        return pb.SetPlanResponse(plan=plan, silent_members=silent)

    @answers("PutPlan")
    async def _put_plan(self, request: pb.PutPlanRequest, call: Call) -> pb.PutPlanResponse:
        plan, silent = await self._write_plan(request.plan, call)
        return pb.PutPlanResponse(plan=plan, silent_members=silent)

    async def _write_plan(self, told: pb.Plan, call: Call) -> tuple[pb.Plan, Sequence[int]]:
        plan = _read_plan(told)
        write = rpc_pb2.TxnRequest(success=[putting(plan_key(plan.name), encode_plan(plan))])
        silent = await self._write(call, write)
        return _plan_message(plan), silent or ()

    @answers("ListPlans")
    async def _list_plans(self, _request: pb.ListPlansRequest, call: Call) -> pb.ListPlansResponse:
        answer = pb.ListPlansResponse()
        keys = Keys(self._node, call)
        async for plan in _decoded(keys, PLANS_PREFIX, decode_plan, answer.problems):
            answer.plans.append(_plan_message(plan))
        return answer

    @answers("DeletePlan")
    async def _delete_plan(self, request: pb.DeletePlanRequest, call: Call) -> bytes:
        name = read_plan_name(request.name)
        keys = Keys(self._node, call)
        before = await keys.range(rpc_pb2.RangeRequest(key=plan_key(name)))
        if not before.kvs:
            raise _no_plan(name)
        clients = _decoded(keys, CLIENTS_PREFIX, decode_client, {})
        users = [each.name async for each in clients if each.plan == name]
        if users:
            named = ", ".join(users[:5]) + (" …" if users[5:] else "")
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"gateway: cannot delete plan {name}: it is used by {named}; move them to another "
                "plan first",
            )
        # A client may have been assigned to this plan in the meantime.
        write = rpc_pb2.TxnRequest(
            compare=[_none_since(before.header.revision)], success=[deleting(plan_key(name))]
        )
        if await self._write(call, write) is None:
            raise _CONTENDED
        return b""

    # ---- keys ----------------------------------------------------------------------------------

    @answers("CreateKey")
    async def _create_key(self, request: pb.CreateKeyRequest, call: Call) -> pb.CreateKeyResponse:
        name, plan = read_client_name(request.client), read_plan_name(request.plan)
        keys = Keys(self._node, call)
        await _need_plan(keys, plan)
        secret = new_secret()
        key = ApiKey(digest_of(secret), self._node.wall_ms())
        silent = await self._write(call, _putting(Client(name, plan, (key,)), 0))
        if silent is None:
            await _need_plan(keys, plan)
            raise _has_key(name)
        return pb.CreateKeyResponse(client=name, plan=plan, key=secret, silent_members=silent)

    @answers("ImportKey")
    async def _import_key(self, request: pb.ImportKeyRequest, call: Call) -> pb.ImportKeyResponse:
        name, plan = read_client_name(request.client), read_plan_name(request.plan)
        digest = digest_of(read_api_key(request.key))
        client = Client(name, plan, (ApiKey(digest, self._node.wall_ms()),))
        keys = Keys(self._node, call)
        for _ in range(_ATTEMPTS):
            await _need_plan(keys, plan)
            before = await keys.range(rpc_pb2.RangeRequest(key=client_key(name)))
            if before.kvs:
                raise _has_key(name)
            async for other in _decoded(keys, CLIENTS_PREFIX, decode_client, {}):
                if any(key.digest == digest for key in other.keys):
                    raise _key_of(other.name)
            write = _putting(client, 0)
            write.compare.append(_none_since(before.header.revision))
            silent = await self._write(call, write)
            if silent is not None:
                return pb.ImportKeyResponse(client=name, plan=plan, silent_members=silent)
        raise _CONTENDED

    @answers("ListKeys")
    async def _list_keys(self, _request: pb.ListKeysRequest, call: Call) -> pb.ListKeysResponse:
        answer = pb.ListKeysResponse()
        now_ms = self._node.wall_ms()
        keys = Keys(self._node, call)
        async for client in _decoded(keys, CLIENTS_PREFIX, decode_client, answer.problems):
            message = answer.clients.add(name=client.name, plan=client.plan)
            for key in client.keys:
                if key.holds(now_ms):
                    message.keys.add(created_ms=key.created_ms, until_ms=key.until_ms)
        return answer

    @answers("ChangePlan")
    async def _change_plan(
        self, request: pb.ChangePlanRequest, call: Call
    ) -> pb.ChangePlanResponse:
        plan = read_plan_name(request.plan)
        await _need_plan(Keys(self._node, call), plan)
        silent, _ = await self._change(call, request.client, lambda it: it._replace(plan=plan))
        return pb.ChangePlanResponse(silent_members=silent)

    @answers("RotateKey")
    async def _rotate_key(self, request: pb.RotateKeyRequest, call: Call) -> pb.RotateKeyResponse:
        if not 0 <= request.overlap_ms <= OVERLAP_MAX_MS:
            raise Invalid("the key overlap must be between 0 s and 365 days")
        secret = new_secret()
        now_ms = self._node.wall_ms()
        until_ms = now_ms + request.overlap_ms

        def change(client: Client) -> Client:
            old = [
                key._replace(until_ms=min(key.until_ms or until_ms, until_ms))
                for key in client.keys
                if key.holds(now_ms) and request.overlap_ms
            ]
            if len(old) >= KEYS_MAX:
                raise EtcdError(
                    Code.FAILED_PRECONDITION,
                    f"gateway: cannot rotate: {client.name} already has {len(old)} valid keys; "
                    "use `--overlap 0s` to expire them",
                )
            return client._replace(keys=(*old, ApiKey(digest_of(secret), now_ms)))

        silent, client = await self._change(call, request.client, change)
        return pb.RotateKeyResponse(
            client=client.name,
            plan=client.plan,
            key=secret,
            until_ms=until_ms,
            silent_members=silent,
        )

    @answers("RevokeKey")
    async def _revoke_key(self, request: pb.RevokeKeyRequest, call: Call) -> pb.RevokeKeyResponse:
        name = read_client_name(request.client)
        write = rpc_pb2.TxnRequest(
            compare=[exists(client_key(name))],
            success=[deleting(client_key(name)), deleting(quota_key(name)), _deleting_below(name)],
        )
        silent = await self._write(call, write)
        if silent is None:
            raise _no_client(name)
        return pb.RevokeKeyResponse(silent_members=silent)

    # ---- declarative apply --------------------------------------------------------------------

    @answers("Apply")
    async def _apply(self, request: pb.ApplyRequest, call: Call) -> pb.ApplyResponse:
        wanted_plans = [_read_plan(each) for each in request.plans]
        wanted = [
            WantedClient(read_client_name(each.name), read_plan_name(each.plan), tuple(each.sha256))
            for each in request.clients
        ]
        for _ in range(_ATTEMPTS):
            revision, book = await self._book(call)
            plans = plan_changes(book, wanted_plans)
            names = [each.name for each in wanted_plans]
            clients = client_changes(book, wanted, names, self._node.wall_ms())
            write = _applying(plans, clients, revision)
            answer = pb.ApplyResponse(
                plans=map(_plan_change, plans), clients=map(_client_change, clients)
            )
            if request.dry_run or not write.success:
                return answer
            if write.ByteSize() > self._node.config.max_request_bytes:
                raise Invalid(
                    "the change is too large for one request; split the file and apply each part"
                )
            silent = await self._write(call, write)
            if silent is not None:
                answer.silent_members.extend(silent)
                return answer
        raise _CONTENDED

    async def _book(self, call: Call) -> tuple[int, Book]:
        """Reads all plans and clients. Returns them with a revision, and they are current if none
        was modified after it."""
        keys, book = Keys(self._node, call), Book()
        first = await keys.range(rpc_pb2.RangeRequest(key=PLANS_PREFIX))
        for prefix in (PLANS_PREFIX, CLIENTS_PREFIX):
            async for found in keys.below(prefix, _PAGE):
                book.put(found.key, found.value)
        return first.header.revision, book

    # ---- usage ---------------------------------------------------------------------------------

    @answers("GetUsage")
    async def _get_usage(self, request: pb.GetUsageRequest, call: Call) -> pb.GetUsageResponse:
        client = read_client_name(request.client) if request.client else ""
        days = min(request.days, USAGE_DAYS) if request.days > 0 else USAGE_DAYS
        keys = Keys(self._node, call)
        # Check permissions first, so that an unauthorized caller cannot trigger a cluster-wide
        # flush.
        first = rpc_pb2.RangeRequest(key=USAGE_PREFIX, range_end=prefix_end(USAGE_PREFIX), limit=1)
        await keys.range(first)
        await self._members.counted()
        answer = pb.GetUsageResponse()
        now_ms = self._node.wall_ms()
        for day in (day_of(now_ms - back * DAY_MS) for back in range(days)):
            at = usage_key(day, client)
            async for found in _only(keys, at) if client else keys.below(at, _PAGE):
                for each in counted(found.key, found.value, by_hour=request.by_hour):
                    if len(answer.usage) >= _ROWS_MAX:
                        answer.more = True
                        return answer
                    answer.usage.add(**each._asdict())
        return answer

    # ---- helpers ------------------------------------------------------------------------------

    async def _write(self, call: Call, request: rpc_pb2.TxnRequest) -> list[int] | None:
        """Runs a transaction. Returns the members that have not confirmed it, or None if its
        comparisons failed."""
        answer = await Keys(self._node, call).store(request)
        if not answer.succeeded:
            return None
        return await self._members.heard(answer.header.revision)

    async def _change(self, call: Call, typed: str, change: Change) -> tuple[list[int], Client]:
        """Updates a client, retrying on concurrent modification."""
        name = read_client_name(typed)
        for _ in range(_ATTEMPTS):
            found = await Keys(self._node, call).get(client_key(name))
            if found is None:
                raise _no_client(name)
            client = change(decode_client(name, found.value))
            silent = await self._write(call, _putting(client, found.mod_revision))
            if silent is not None:
                return silent, client
            await _need_plan(Keys(self._node, call), client.plan)
        raise _CONTENDED


async def _need_plan(keys: Keys, plan: str) -> None:
    if await keys.get(plan_key(plan)) is None:
        raise _no_plan(plan)


def _putting(client: Client, revision: int) -> rpc_pb2.TxnRequest:
    """Returns a transaction that writes a client if its plan exists and its key has mod revision
    `revision` (0 if absent)."""
    key = client_key(client.name)
    return rpc_pb2.TxnRequest(
        compare=[unchanged(key, revision), exists(plan_key(client.plan))],
        success=[putting(key, encode_client(client))],
    )


def _deleting_below(client: str) -> rpc_pb2.RequestOp:
    """Returns an operation that deletes a client's per-service quotas."""
    prefix = quota_key(client) + b"/"
    deletion = rpc_pb2.DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix))
    return rpc_pb2.RequestOp(request_delete_range=deletion)


def _applying(
    plans: Sequence[PlanChange], clients: Sequence[ClientChange], revision: int
) -> rpc_pb2.TxnRequest:
    """Returns a transaction that writes the differences if nothing has changed since `revision`."""
    write = rpc_pb2.TxnRequest(
        compare=[_none_since(revision, PLANS_PREFIX), _none_since(revision, CLIENTS_PREFIX)]
    )
    new_plans = {each.after.name for each in plans}
    for plan in plans:
        if plan.before != plan.after:
            write.success.append(putting(plan_key(plan.after.name), encode_plan(plan.after)))
    for client in clients:
        if client.before != client.after:
            write.success.append(
                putting(client_key(client.after.name), encode_client(client.after))
            )
            # Do not recreate a client that was revoked in the meantime.
            if client.before is not None:
                write.compare.append(exists(client_key(client.after.name)))
    needed = {client.after.plan for client in clients} - new_plans
    write.compare.extend(exists(plan_key(each)) for each in sorted(needed))
    return write


def _none_since(revision: int, prefix: bytes = CLIENTS_PREFIX) -> rpc_pb2.Compare:
    """Returns a comparison that holds if no key under `prefix` was created or modified after
    `revision`."""
    return rpc_pb2.Compare(
        key=prefix,
        range_end=prefix_end(prefix),
        target=rpc_pb2.Compare.MOD,
        result=rpc_pb2.Compare.LESS,
        mod_revision=revision + 1,
    )


def _has_key(name: str) -> EtcdError:
    advice = f"create a new one with `kvstore gateway key rotate {name}`"
    return EtcdError(Code.ALREADY_EXISTS, f"gateway: client {name} already has a key; {advice}")


def _key_of(name: str) -> EtcdError:
    advice = "clients cannot share a key, so use a different one"
    return EtcdError(Code.ALREADY_EXISTS, f"gateway: this key already belongs to {name}; {advice}")


def _no_client(name: str) -> EtcdError:
    return EtcdError(Code.NOT_FOUND, f"gateway: client {name} not found")


def _no_plan(name: str) -> EtcdError:
    advice = f"create it with `kvstore gateway plan set {name} --per-minute 1000`"
    return EtcdError(Code.NOT_FOUND, f"gateway: plan {name} not found; {advice}")


def _read_plan(told: pb.Plan) -> Plan:
    quotas = {each.service: _read_calls(each) for each in told.quotas}
    if len(quotas) < len(told.quotas):
        raise Invalid("the plan has more than one quota for the same service")
    return make_plan(read_plan_name(told.name), _read_calls(told), told.services, quotas)


def _read_calls(told: pb.Plan | pb.ServiceQuota) -> dict[str, int]:
    return {unit: getattr(told, f"per_{unit}") for unit in UNITS}


def _plan_change(change: PlanChange) -> pb.AppliedPlan:
    answer = pb.AppliedPlan(plan=_plan_message(change.after), outcome=_outcome(change))
    if change.before and answer.outcome == pb.CHANGED:
        answer.before.CopyFrom(_plan_message(change.before))
    return answer


def _client_change(change: ClientChange) -> pb.AppliedClient:
    return pb.AppliedClient(
        name=change.after.name,
        plan=change.after.plan,
        outcome=_outcome(change),
        plan_before=change.before.plan if change.before else "",
        new_keys=change.new_keys,
        ended_keys=change.ended_keys,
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


async def _decoded(
    keys: Keys,
    prefix: bytes,
    decode: Callable[[str, bytes], T],
    problems: MutableMapping[str, str],
) -> AsyncIterator[T]:
    """Yields the decoded values under a prefix, and records undecodable ones in `problems`."""
    async for found in keys.below(prefix, _PAGE):
        try:
            value = decode(found.key.removeprefix(prefix).decode(errors="replace"), found.value)
        except Invalid as error:
            problems[found.key.decode(errors="replace")] = str(error)
        else:
            yield value


async def _only(keys: Keys, key: bytes) -> AsyncIterator[kv_pb2.KeyValue]:
    """Yields one key if it exists."""
    if (found := await keys.get(key)) is not None:
        yield found
