"""Fuzz targets for every gRPC method, from the request bytes to the response."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from google.protobuf import message_factory

from kvstore.errors import Code, EtcdError
from kvstore.frontends.grpc.call import (
    BidiMethod,
    Call,
    Method,
    MethodTable,
    StreamMethod,
    UnaryMethod,
)
from kvstore.frontends.grpc.encoding import length_delimited
from kvstore.frontends.grpc.services.secrets import PREFIX
from kvstore.pb import (
    config_pb2,
    health_pb2,
    identity_pb2,
    pool,
    quotas_pb2,
    reflection_pb2,
    roles_pb2,
    rpc_pb2,
    secrets_pb2,
    tokens_pb2,
    v3election_pb2,
    v3lock_pb2,
    zookeeper_pb2,
)
from kvstore.security.certificates import make_request, new_key
from kvstore.security.secret_encryption import SecretCipher
from kvstore.security.settings import LoginConfig
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from tests.fuzz.protobuf import WORDS, repairer
from tests.fuzz.registry import Feed, Target
from tests.fuzz.sockets import settle
from tests.support.event_loops import SimulatedLoop, run_simulated
from tests.support.in_process.apis import build_api
from tests.unit.frontends.grpc.local_node import CLUSTER_ID, MEMBER_ID, LocalNode

__all__ = ("METHODS", "TARGETS", "nested", "request_class", "requests", "serve")

Timeout = Callable[[], Coroutine[Any, Any, None]]
_FRESH_EVERY = 400
"""Number of inputs after which the node is replaced, because it accumulates keys and leases."""
_RESPONSE_BYTES_MAX = 8 * 1024**2
_LEASE = 7
_UNREADABLE = ("grpc: error unmarshalling request", "grpc: failed to unmarshal")
"""etcd's messages for undecodable requests. No other response may have the code INTERNAL."""


class _Call(Call):
    """A call that records its outcome instead of sending it."""

    def __init__(self, payload: bytes) -> None:
        super().__init__(payload, {}, "unix:", None)
        self.outcome: bytes | EtcdError | None = None
        self.ended = asyncio.get_running_loop().create_future()

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        self.outcome = error or body
        if not self.ended.done():
            self.ended.set_result(None)


class _StreamWriter:
    """A stream writer that records only how the stream finished."""

    metadata: Mapping[str, str | bytes] = {}
    peer = "unix:"
    is_counted = False

    def __init__(self) -> None:
        self.finished = False
        self.error: EtcdError | None = None

    def wake(self) -> None:
        pass

    def redirect(self) -> None:
        """Does nothing, because the stream has no connection."""

    def offer(self, message: bytes) -> bool:
        return False

    def finish(self, error: EtcdError | None) -> None:
        self.finished = True
        self.error = self.error or error


async def serve(method: Method, data: bytes, expire: Timeout) -> None:
    """Runs one RPC until it finishes, or cancels it when `expire` returns.

    Raises the EtcdError that the client would receive. INTERNAL indicates a bug in the handler, so
    it is allowed only for undecodable requests.
    """
    try:
        if isinstance(method, UnaryMethod):
            await _unary(method, data, expire)
        elif isinstance(method, StreamMethod):
            await _stream(method, data, expire)
        else:
            assert isinstance(method, BidiMethod), method
            await _session(method, data)
    except EtcdError as error:
        if error.code is Code.INTERNAL:
            assert error.message.startswith(_UNREADABLE), error
        raise


async def _unary(method: UnaryMethod, data: bytes, expire: Timeout) -> None:
    call = _Call(data)
    response = method.handler(call)
    if asyncio.iscoroutine(response):
        task = asyncio.ensure_future(response)
        await _until(task, expire)
        if not task.done():
            # The RPC is blocked, for example on a held lock or an election. Cancel it.
            task.cancel()
            await asyncio.wait((task,))
        if not task.cancelled():
            response = task.result()
    elif response is None:
        await _until(call.ended, expire)
    if isinstance(call.outcome, EtcdError):
        raise call.outcome
    call.cancel()


async def _until(task: asyncio.Future[Any], expire: Timeout) -> None:
    """Waits until the task finishes or `expire` returns."""
    waiting = asyncio.ensure_future(expire())
    await asyncio.wait((task, waiting), return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()


async def _stream(method: StreamMethod, data: bytes, expire: Timeout) -> None:
    messages = method.handler(_Call(data))
    task = asyncio.ensure_future(_drain(messages))
    await _until(task, expire)
    if not task.done():
        task.cancel()
        await asyncio.wait((task,))
    if not task.cancelled():
        task.result()


async def _drain(messages: Any) -> None:
    size = 0
    async for message in messages:
        size += len(message)
        assert size <= _RESPONSE_BYTES_MAX


async def _session(method: BidiMethod, data: bytes) -> None:
    writer = _StreamWriter()
    session = method.handler(writer)
    try:
        for _ in range(2):
            if session.accepting and not writer.finished:
                session.received(data)
            for _ in range(3):
                await settle(1)
                session.take(16, 65_536)
        session.half_closed()
        session.take(1000, 1_000_000)
    finally:
        session.closed()
        await settle(1)
    if writer.error is not None:
        raise writer.error


def _open(path: str) -> Any:
    @contextmanager
    def opened() -> Iterator[Feed]:
        with (
            asyncio.Runner(loop_factory=SimulatedLoop) as runner,
            TemporaryDirectory() as directory,
        ):
            vault = runner.run(_vault(Path(directory)))
            node: LocalNode | None = None
            table = MethodTable()
            taken = 0

            async def fresh() -> tuple[LocalNode, MethodTable]:
                new_node = LocalNode()
                _populate(new_node, vault)
                return new_node, build_api(new_node, None, LoginConfig(bcrypt_cost=4), vault).table

            def feed(data: bytes) -> None:
                nonlocal node, table, taken
                if taken % _FRESH_EVERY == 0:
                    node, table = runner.run(fresh())
                taken += 1
                method = table.get(path)
                assert method is not None
                runner.run(serve(method, data, lambda: settle(40)))

            yield feed

    return opened


async def _vault(directory: Path) -> SecretCipher:
    keys = directory / "keys"
    keys.write_bytes(b64encode(bytes(32)))
    vault = SecretCipher(str(keys))
    await vault.open()
    return vault


def _populate(node: LocalNode, vault: SecretCipher) -> None:
    """Creates keys, a lease and some history for requests to refer to."""

    def write(kind: int, request: Any) -> None:
        node.write(kind, request.SerializeToString(), lambda _answer, error: _assert_ok(error))

    write(5, rpc_pb2.LeaseGrantRequest(ID=_LEASE, TTL=1000))
    for number in range(30):
        write(1, rpc_pb2.PutRequest(key=b"k%d" % number, value=b"v" * number, lease=_LEASE))
    write(1, rpc_pb2.PutRequest(key=b"e/7", value=b"leader", lease=_LEASE))
    for name, text in ((b"s", vault.encrypt(PREFIX + b"s", b"text")), (b"none", b"kvs1")):
        write(1, rpc_pb2.PutRequest(key=PREFIX + name, value=text))
    write(2, rpc_pb2.DeleteRangeRequest(key=b"k1", range_end=b"k2"))
    for change, request in (
        (AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name="al")),
        (AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="r")),
        (AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="al", role="r")),
        (
            AuthChange.ROLE_GRANT_PERMISSION,
            rpc_pb2.AuthRoleGrantPermissionRequest(name="r", perm={"key": b"k"}),
        ),
    ):
        payload = change_payload(change, request.SerializeToString())
        node.write(21, payload, lambda _answer, error: _assert_ok(error))
    write(4, rpc_pb2.CompactionRequest(revision=5))


def _assert_ok(error: EtcdError | None) -> None:
    assert error is None, error


# ---- Requests ----

_SUBJECT = {"kind": "PREFIX", "name": b"fuzzed/"}
_AUTH = "/etcdserverpb.Auth/"
_CONFIG = "/kvstore.config.v1.Config/"
_Range = rpc_pb2.RangeRequest
_Compare = rpc_pb2.Compare


def _txn() -> rpc_pb2.TxnRequest:
    request = rpc_pb2.TxnRequest()
    for target, field in enumerate(
        ("version", "create_revision", "mod_revision", "value", "lease")
    ):
        compare = request.compare.add(key=b"k2", target=target, result=_Compare.GREATER)  # type: ignore[arg-type]
        setattr(compare, field, b"" if field == "value" else 1)
    request.success.add().request_put.CopyFrom(rpc_pb2.PutRequest(key=b"new", value=b"1"))
    request.success.add().request_range.CopyFrom(_Range(key=b"k", range_end=b"l", limit=3))
    request.failure.add().request_delete_range.key = b"k3"
    inner = request.failure.add().request_txn
    inner.compare.add(key=b"k", range_end=b"\0", target=_Compare.LEASE, lease=_LEASE)
    inner.success.add().request_put.key = b"inner"
    return request


def nested(levels: int, last: bytes = b"") -> bytes:
    """Returns an encoded transaction nested `levels` deep, with `last` as the innermost one."""
    for _ in range(levels):
        last = length_delimited(2, length_delimited(4, last)) if len(last) < 2**27 else last
    return last


def _watch(**fields: Any) -> rpc_pb2.WatchRequest:
    return rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(**fields))


def requests() -> dict[str, Sequence[Any]]:
    """Returns well-formed requests by method. Values of type bytes are already encoded."""
    read_only = rpc_pb2.TxnRequest()
    read_only.success.add().request_range.key = b"k2"
    leader = v3election_pb2.LeaderKey(name=b"e", key=b"e/7", rev=32, lease=_LEASE)
    kv, lease, cluster = "/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Cluster/"
    maintenance, election = "/etcdserverpb.Maintenance/", "/v3electionpb.Election/"
    reflection_request = reflection_pb2.ServerReflectionRequest
    ranges = (
        _Range(key=b"k", range_end=b"l", limit=5, sort_order=2, sort_target=3),  # type: ignore[arg-type]
        _Range(key=b"\0", range_end=b"\0", keys_only=True, revision=20, min_mod_revision=3),
        _Range(key=b"k", range_end=b"l", count_only=True, serializable=True),
        _Range(),
        _Range(key=b"k", revision=1),
    )
    entries = [{"name": b"a/b", "value": b"1"}, {"name": b"", "value": b"\xff"}]
    return {
        _CONFIG + "Apply": (
            config_pb2.ApplyRequest(prefix=b"c", entries=entries, options={"message": "m"}),
            config_pb2.ApplyRequest(prefix=b"c/a/", prune=True),
        ),
        _CONFIG + "Rollback": (config_pb2.RollbackRequest(prefix=b"c", number=1),),
        _CONFIG + "GetVersion": (config_pb2.GetVersionRequest(prefix=b"c", number=1),),
        _CONFIG + "Export": (config_pb2.ExportRequest(prefix=b"/"),),
        _CONFIG + "ListVersions": (config_pb2.ListVersionsRequest(prefix=b"c"),),
        _CONFIG + "DeleteHistory": (config_pb2.DeleteHistoryRequest(prefix=b"c/a"),),
        kv + "Range": ranges,
        kv + "RangeStream": (*ranges, _Range(key=b"\0", range_end=b"\0")),
        kv + "Put": (
            rpc_pb2.PutRequest(key=b"k", value=b"v", lease=_LEASE, prev_kv=True),
            rpc_pb2.PutRequest(key=b"k2", ignore_value=True, ignore_lease=True),
            rpc_pb2.PutRequest(key=b"k" * 900, value=bytes(5000)),
        ),
        kv + "DeleteRange": (
            rpc_pb2.DeleteRangeRequest(key=b"k5", prev_kv=True),
            rpc_pb2.DeleteRangeRequest(key=b"k1", range_end=b"k2"),
        ),
        kv + "Txn": (_txn(), read_only, nested(30), nested(45, _txn().SerializeToString())),
        kv + "Compact": (
            rpc_pb2.CompactionRequest(revision=9),
            rpc_pb2.CompactionRequest(revision=12, physical=True),
        ),
        "/etcdserverpb.Watch/Watch": (
            _watch(key=b"k", range_end=b"l", start_revision=6, prev_kv=True, fragment=True),
            _watch(key=b"\0", range_end=b"\0", progress_notify=True, filters=[0, 1], watch_id=3),
            _watch(key=b"k", start_revision=1),
            rpc_pb2.WatchRequest(cancel_request=rpc_pb2.WatchCancelRequest(watch_id=0)),
            rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()),
        ),
        lease + "LeaseGrant": (
            rpc_pb2.LeaseGrantRequest(TTL=10),
            rpc_pb2.LeaseGrantRequest(ID=99, TTL=2**31),
        ),
        lease + "LeaseRevoke": (rpc_pb2.LeaseRevokeRequest(ID=_LEASE),),
        lease + "LeaseTimeToLive": (
            rpc_pb2.LeaseTimeToLiveRequest(ID=_LEASE, keys=True),
            rpc_pb2.LeaseTimeToLiveRequest(ID=8),
        ),
        lease + "LeaseKeepAlive": (rpc_pb2.LeaseKeepAliveRequest(ID=_LEASE),),
        cluster + "MemberAdd": (rpc_pb2.MemberAddRequest(peerURLs=["http://b:2380"]),),
        cluster + "MemberRemove": (rpc_pb2.MemberRemoveRequest(ID=MEMBER_ID),),
        cluster + "MemberUpdate": (
            rpc_pb2.MemberUpdateRequest(ID=MEMBER_ID, peerURLs=["http://b:1", "http://[::1]:2"]),
        ),
        cluster + "MemberPromote": (rpc_pb2.MemberPromoteRequest(ID=MEMBER_ID),),
        maintenance + "Alarm": (
            rpc_pb2.AlarmRequest(action=1, memberID=MEMBER_ID, alarm=1),  # type: ignore[arg-type]
            rpc_pb2.AlarmRequest(action=2, memberID=MEMBER_ID, alarm=1),  # type: ignore[arg-type]
        ),
        maintenance + "HashKV": (rpc_pb2.HashKVRequest(revision=9),),
        maintenance + "MoveLeader": (rpc_pb2.MoveLeaderRequest(targetID=MEMBER_ID),),
        maintenance + "Downgrade": (rpc_pb2.DowngradeRequest(version="3.5.0"),),
        **{
            f"{_AUTH}{name}": (request,)
            for name, request in {
                "Authenticate": rpc_pb2.AuthenticateRequest(name="al", password="al"),
                "UserAdd": rpc_pb2.AuthUserAddRequest(name="new", password="word"),
                "UserGet": rpc_pb2.AuthUserGetRequest(name="al"),
                "UserDelete": rpc_pb2.AuthUserDeleteRequest(name="al"),
                "UserChangePassword": rpc_pb2.AuthUserChangePasswordRequest(
                    name="al", hashedPassword="JDJiJA=="
                ),
                "UserGrantRole": rpc_pb2.AuthUserGrantRoleRequest(user="al", role="root"),
                "UserRevokeRole": rpc_pb2.AuthUserRevokeRoleRequest(name="al", role="r"),
                "RoleAdd": rpc_pb2.AuthRoleAddRequest(name="new"),
                "RoleGet": rpc_pb2.AuthRoleGetRequest(role="r"),
                "RoleDelete": rpc_pb2.AuthRoleDeleteRequest(role="r"),
                "RoleGrantPermission": rpc_pb2.AuthRoleGrantPermissionRequest(
                    name="r", perm={"key": b"a", "range_end": b"b"}
                ),
                "RoleRevokePermission": rpc_pb2.AuthRoleRevokePermissionRequest(role="r", key=b"k"),
            }.items()
        },
        "/kvstore.auth.v1.Tokens/Create": (tokens_pb2.CreateTokenRequest(name="t", user="al"),),
        "/kvstore.auth.v1.Tokens/Revoke": (tokens_pb2.RevokeTokenRequest(name="t"),),
        "/kvstore.auth.v1.Tokens/Rotate": (tokens_pb2.RotateTokenRequest(name="t", grace_s=60),),
        "/kvstore.auth.v1.Roles/GrantNamespace": (
            roles_pb2.GrantNamespaceRequest(role="r", namespace="n", writable=True),
        ),
        "/kvstore.auth.v1.Roles/RevokeNamespace": (
            roles_pb2.RevokeNamespaceRequest(role="r", namespace="n"),
        ),
        "/kvstore.quotas.v1.Quotas/SetQuotas": (
            quotas_pb2.SetQuotasRequest(quotas=[{"subject": _SUBJECT, "limits": {"keys": 9}}]),
        ),
        "/kvstore.quotas.v1.Quotas/RemoveQuota": (quotas_pb2.RemoveQuotaRequest(subject=_SUBJECT),),
        "/kvstore.quotas.v1.Quotas/GetUsage": (
            quotas_pb2.GetUsageRequest(),
            quotas_pb2.GetUsageRequest(subject=_SUBJECT),
        ),
        "/kvstore.quotas.v1.LeaseOwners/ListLeases": (
            quotas_pb2.ListLeasesRequest(owner="", only_unused=True),
        ),
        "/kvstore.quotas.v1.LeaseOwners/RevokeLeases": (
            quotas_pb2.RevokeLeasesRequest(IDs=[1, 2], only_unused=True),
        ),
        "/kvstore.secrets.v1.Secrets/Put": (secrets_pb2.PutSecretRequest(name="s", text=b"t"),),
        "/kvstore.secrets.v1.Secrets/Get": (
            secrets_pb2.GetSecretRequest(name="s"),
            secrets_pb2.GetSecretRequest(name="none"),
        ),
        "/kvstore.identity.v1.Identity/Sign": (
            identity_pb2.SignRequest(service="s", request=make_request(new_key())),
        ),
        "/kvstore.identity.v1.Identity/Rotate": (identity_pb2.RotateRequest(overlap_ms=1),),
        "/v3lockpb.Lock/Lock": (v3lock_pb2.LockRequest(name=b"l", lease=_LEASE),),
        "/v3lockpb.Lock/Unlock": (v3lock_pb2.UnlockRequest(key=b"l/7"),),
        election + "Campaign": (
            v3election_pb2.CampaignRequest(name=b"e", lease=_LEASE, value=b"me"),
        ),
        election + "Proclaim": (v3election_pb2.ProclaimRequest(leader=leader, value=b"still"),),
        election + "Leader": (v3election_pb2.LeaderRequest(name=b"e"),),
        election + "Observe": (v3election_pb2.LeaderRequest(name=b"e"),),
        election + "Resign": (v3election_pb2.ResignRequest(leader=leader),),
        "/grpc.health.v1.Health/Check": (health_pb2.HealthCheckRequest(service=""),),
        "/grpc.health.v1.Health/Watch": (health_pb2.HealthCheckRequest(service="etcd"),),
        "/kvstore.zookeeper.v1.ZooKeeper/RaiseRevision": (
            zookeeper_pb2.RaiseRevisionRequest(revision=2**32),
        ),
        **{
            f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo": (
                reflection_request(list_services="*"),
                reflection_request(file_by_filename="rpc.proto"),
                reflection_request(file_containing_symbol="etcdserverpb.KV", host="h"),
                reflection_request(all_extension_numbers_of_type="etcdserverpb.PutRequest"),
                reflection_request(),
            )
            for version in ("v1", "v1alpha")
        },
    }


_WORDS = (*WORDS, b"k2", b"http://b:2380", b"unix://x", CLUSTER_ID.to_bytes(8, "big"))
_NEVER_ACCEPT = (
    _AUTH + "AuthEnable",
    _AUTH + "Authenticate",
    "/kvstore.auth.v1.Tokens/Revoke",
    "/kvstore.auth.v1.Tokens/Rotate",
    "/kvstore.auth.v1.Roles/RevokeNamespace",
    "/kvstore.quotas.v1.Quotas/RemoveQuota",
    "/etcdserverpb.Cluster/MemberPromote",
    "/etcdserverpb.Maintenance/Downgrade",
    "/kvstore.consul.v1.Consul/ImportAcl",
    "/kvstore.zookeeper.v1.ZooKeeper/ImportNodes",
)


def request_class(method: Method) -> Any:
    """Returns the method's request class. Reflection v1alpha uses the v1 messages."""
    service = method.service.replace("v1alpha", "v1")
    found = pool.Default().FindServiceByName(service).methods_by_name[method.name]
    return message_factory.GetMessageClass(found.input_type)


_COSTS = {"/etcdserverpb.KV/Txn": 1, "/etcdserverpb.KV/Range": 1, "/etcdserverpb.Watch/Watch": 1}
"""Methods with many fields get more inputs than those that share their code."""


def _target(method: Method, requests: Mapping[str, Sequence[Any]]) -> Target:
    examples = requests.get(method.path, (b"",))
    seeds = [each if isinstance(each, bytes) else each.SerializeToString() for each in examples]
    return Target(
        f"grpc {method.path}",
        _open(method.path),
        (EtcdError,),
        lambda: seeds,
        _WORDS,
        label=lambda error: error.code.name if isinstance(error, EtcdError) else "?",
        repair=repairer(request_class(method)),
        memory_mib=64,
        cost=_COSTS.get(method.path, 2),
        accepts=not method.path.startswith(_NEVER_ACCEPT),
    )


def _every_method() -> list[Method]:
    """Returns all methods in the server's method table, so that new ones are fuzzed
    automatically."""

    async def methods() -> list[Method]:
        return list(build_api(LocalNode()).table)

    return run_simulated(methods())


METHODS = tuple(_target(method, requests()) for method in _every_method())
TARGETS = tuple(each for each in METHODS if _CONFIG not in each.name)
"""The Config service needs a derived index, so only `real_member` calls it."""
