"""Checks every method's access rule for an anonymous caller, a user without permissions, and root.

The methods come from the server's own table. A method without a rule cannot be registered, and one
that checks keys needs an example request here that touches protected keys.
"""

from __future__ import annotations

import asyncio
import base64
from pathlib import Path
from typing import Any, Final

import grpc
import pytest

from kvstore.frontends.grpc.authorization import RULES, AccessRule
from kvstore.frontends.grpc.call import BidiMethod, Method, MethodTable, StreamMethod
from kvstore.pb import (
    config_pb2,
    gateway_pb2,
    identity_pb2,
    mesh_pb2,
    quotas_pb2,
    registry_pb2,
    rpc_pb2,
    secrets_pb2,
    tokens_pb2,
    v3election_pb2,
    v3lock_pb2,
)
from kvstore.security.secret_encryption import SecretCipher
from tests.support import token_kinds
from tests.support.event_loops import in_real_time
from tests.support.in_process.apis import build_api
from tests.support.time_limits import within_s
from tests.unit.frontends.grpc.serving import UNLIMITED, transport
from tests.unit.registry.cluster import registry_cluster

NAME: Final = registry_pb2.InstanceName(service="s", id="i")
SERVICE: Final = registry_pb2.ServiceName(service="s")
INSTANCE: Final = registry_pb2.Instance(name=NAME, address="10.0.0.1:80", ttl_s=60)
LEADER: Final = v3election_pb2.LeaderKey(name=b"e", key=b"e/1", rev=1)

POLICY: Final = b"""\
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: p}
"""

EXAMPLES: Final[dict[str, Any]] = {
    "Range": rpc_pb2.RangeRequest(key=b"k"),
    "RangeStream": rpc_pb2.RangeRequest(key=b"k"),
    "Put": rpc_pb2.PutRequest(key=b"k"),
    "DeleteRange": rpc_pb2.DeleteRangeRequest(key=b"z"),
    "Txn": rpc_pb2.TxnRequest(compare=[rpc_pb2.Compare(key=b"k")]),
    "Compact": rpc_pb2.CompactionRequest(revision=1),
    "Watch.Watch": rpc_pb2.WatchRequest(create_request={"key": b"k"}),
    "LeaseGrant": rpc_pb2.LeaseGrantRequest(TTL=60),
    "LeaseRevoke": rpc_pb2.LeaseRevokeRequest(ID=7),
    "LeaseKeepAlive": rpc_pb2.LeaseKeepAliveRequest(ID=7),
    "LeaseTimeToLive": rpc_pb2.LeaseTimeToLiveRequest(ID=7, keys=True),
    "LeaseLeases": rpc_pb2.LeaseLeasesRequest(),
    "MemberAdd": rpc_pb2.MemberAddRequest(peerURLs=["http://localhost:1"], isLearner=True),
    "Alarm": rpc_pb2.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE"),
    "AuthEnable": rpc_pb2.AuthEnableRequest(),
    "AuthDisable": rpc_pb2.AuthDisableRequest(),
    "UserAdd": rpc_pb2.AuthUserAddRequest(name="x"),
    "UserGet": rpc_pb2.AuthUserGetRequest(name="root"),
    "UserList": rpc_pb2.AuthUserListRequest(),
    "UserDelete": rpc_pb2.AuthUserDeleteRequest(name="x"),
    "UserChangePassword": rpc_pb2.AuthUserChangePasswordRequest(name="x"),
    "UserGrantRole": rpc_pb2.AuthUserGrantRoleRequest(user="x", role="x"),
    "UserRevokeRole": rpc_pb2.AuthUserRevokeRoleRequest(name="x", role="x"),
    "RoleAdd": rpc_pb2.AuthRoleAddRequest(name="x"),
    "RoleGet": rpc_pb2.AuthRoleGetRequest(role="x"),
    "RoleList": rpc_pb2.AuthRoleListRequest(),
    "RoleDelete": rpc_pb2.AuthRoleDeleteRequest(role="x"),
    "RoleGrantPermission": rpc_pb2.AuthRoleGrantPermissionRequest(name="x", perm={"key": b"k"}),
    "RoleRevokePermission": rpc_pb2.AuthRoleRevokePermissionRequest(role="x", key=b"k"),
    "Create": tokens_pb2.CreateTokenRequest(name="root"),
    "Revoke": tokens_pb2.RevokeTokenRequest(name="root"),
    "Tokens.Rotate": tokens_pb2.RotateTokenRequest(name="root"),
    "Tokens.List": tokens_pb2.ListTokensRequest(),
    "ListQuotas": quotas_pb2.ListQuotasRequest(),
    "Quotas.GetUsage": quotas_pb2.GetUsageRequest(subject={"kind": "USER", "name": b"root"}),
    "ListLeases": quotas_pb2.ListLeasesRequest(owner="root"),
    "RevokeLeases": quotas_pb2.RevokeLeasesRequest(IDs=[7]),
    "Secrets.Put": secrets_pb2.PutSecretRequest(name="s"),
    "Secrets.Get": secrets_pb2.GetSecretRequest(name="s"),
    "Secrets.List": secrets_pb2.ListSecretsRequest(),
    "Reseal": secrets_pb2.ResealRequest(),
    "Sign": identity_pb2.SignRequest(service="s"),
    "Lock": v3lock_pb2.LockRequest(name=b"l"),
    "Unlock": v3lock_pb2.UnlockRequest(key=b"l/1"),
    "Campaign": v3election_pb2.CampaignRequest(name=b"e"),
    "Proclaim": v3election_pb2.ProclaimRequest(leader=LEADER),
    "Leader": v3election_pb2.LeaderRequest(name=b"e"),
    "Observe": v3election_pb2.LeaderRequest(name=b"e"),
    "Resign": v3election_pb2.ResignRequest(leader=LEADER),
    "Register": registry_pb2.RegisterRequest(instance=INSTANCE),
    "Heartbeat": registry_pb2.HeartbeatRequest(instances=[NAME]),
    "HeartbeatStream": registry_pb2.HeartbeatRequest(instances=[NAME]),
    "Deregister": registry_pb2.DeregisterRequest(name=NAME),
    "SetStatus": registry_pb2.SetStatusRequest(name=NAME, release=True),
    "Drain": registry_pb2.DrainRequest(name=NAME),
    "GetInstances": registry_pb2.GetInstancesRequest(service=SERVICE),
    "ListServices": registry_pb2.ListServicesRequest(),
    "Registry.Watch": registry_pb2.WatchRequest(service=SERVICE),
    "Ack": registry_pb2.AckRequest(subscriber_id="me", service=SERVICE),
    "Explain": registry_pb2.ExplainRequest(name=NAME),
    "History": registry_pb2.HistoryRequest(name=NAME),
    "ConvertChecks": registry_pb2.ConvertChecksRequest(name=NAME),
    "EndGuard": registry_pb2.EndGuardRequest(service=SERVICE),
    "SetSettings": registry_pb2.SetSettingsRequest(service=SERVICE),
    "GetSettings": registry_pb2.GetSettingsRequest(service=SERVICE),
    "CreateNamespace": registry_pb2.CreateNamespaceRequest(namespace="n"),
    "DeleteNamespace": registry_pb2.DeleteNamespaceRequest(namespace="n"),
    "ListNamespaces": registry_pb2.ListNamespacesRequest(),
    "Apply": mesh_pb2.ApplyRequest(files=[mesh_pb2.File(content=POLICY)]),
    "Mesh.Get": mesh_pb2.GetRequest(namespace="n"),
    "Mesh.Delete": mesh_pb2.DeleteRequest(files=[mesh_pb2.File(content=POLICY)]),
    "Lint": mesh_pb2.LintRequest(namespace="n"),
    "Mesh.Explain": mesh_pb2.ExplainRequest(service="s"),
    "Follow": mesh_pb2.FollowRequest(service="s"),
    "GetTraffic": mesh_pb2.TrafficRequest(namespace="n"),
    "AllocateAddresses": mesh_pb2.AddressesRequest(services=["n/s"]),
    "SetPlan": gateway_pb2.SetPlanRequest(plan=gateway_pb2.Plan(name="p", per_day=1)),
    "PutPlan": gateway_pb2.PutPlanRequest(plan=gateway_pb2.Plan(name="p", per_hour=1)),
    "ListPlans": gateway_pb2.ListPlansRequest(),
    "DeletePlan": gateway_pb2.DeletePlanRequest(name="p"),
    "CreateKey": gateway_pb2.CreateKeyRequest(client="c", plan="p"),
    "ImportKey": gateway_pb2.ImportKeyRequest(client="d", plan="p", key="0123456789abcdef"),
    "ListKeys": gateway_pb2.ListKeysRequest(),
    "ChangePlan": gateway_pb2.ChangePlanRequest(client="c", plan="p"),
    "RotateKey": gateway_pb2.RotateKeyRequest(client="c"),
    "RevokeKey": gateway_pb2.RevokeKeyRequest(client="c"),
    "Gateway.Apply": gateway_pb2.ApplyRequest(plans=[gateway_pb2.Plan(name="q", per_day=1)]),
    "GetUsage": gateway_pb2.GetUsageRequest(),
    "Config.Apply": config_pb2.ApplyRequest(prefix=b"c"),
    "Config.Export": config_pb2.ExportRequest(prefix=b"c"),
    "Config.Rollback": config_pb2.RollbackRequest(prefix=b"c"),
    "Config.ListVersions": config_pb2.ListVersionsRequest(prefix=b"c"),
    "Config.GetVersion": config_pb2.GetVersionRequest(prefix=b"c"),
}
FOR_EVERY_USER: Final = (
    "Lease/LeaseGrant",
    "Tokens/List",
    "Quotas/ListQuotas",
    "AllocateAddresses",
)
LAST: Final = ("AuthDisable",)

EMPTY, DENIED, BAD = "user name is empty", "permission denied", "invalid auth token"


def example(method: Method) -> bytes:
    """Returns an encoded example request, or an empty one for methods that check no keys."""
    service = method.service.rpartition(".")[2]
    found = EXAMPLES.get(f"{service}.{method.name}", EXAMPLES.get(method.name))
    assert found is not None or RULES[method.path] not in (AccessRule.CHECKED, AccessRule.RECIPE), (
        method.path
    )
    encoded: bytes = b"" if found is None else found.SerializeToString()
    return encoded


async def auth_error(
    channel: Any, method: Method, token: str | None, expected_error: tuple[int, str] = (0, "")
) -> tuple[int, str]:
    """Returns the code and message of a call's authorization error, or (0, "") if it is allowed.

    An allowed stream may send nothing, so it is only read briefly.
    """
    metadata = () if token is None else (("token", token),)
    request = example(method)
    try:
        if isinstance(method, BidiMethod):
            call = channel.stream_stream(method.path)(metadata=metadata, timeout=10)
            await call.write(request)
        elif isinstance(method, StreamMethod):
            call = channel.unary_stream(method.path)(request, metadata=metadata, timeout=10)
        else:
            await channel.unary_unary(method.path)(request, metadata=metadata, timeout=10)
            return 0, ""
        response = await asyncio.wait_for(call.read(), within_s(1.0) if expected_error[0] else 0.3)
        call.cancel()
    except TimeoutError:
        return 0, ""
    except grpc.aio.AioRpcError as error:
        text = (error.details() or "").removeprefix("etcdserver: ")
        return (error.code().value[0], text) if text in (EMPTY, DENIED, BAD) else (0, "")
    if method.path == "/etcdserverpb.Watch/Watch":
        reason = rpc_pb2.WatchResponse.FromString(response).cancel_reason.rpartition("server: ")[2]
        return {EMPTY: 3, DENIED: 7, BAD: 16, "": 0}[reason], reason
    return 0, ""


def expected(method: Method) -> tuple[tuple[int, str], tuple[int, str], tuple[int, str]]:
    """Returns the expected errors for an anonymous caller, a user without permissions, and an
    invalid token."""
    free = 0, ""
    match RULES[method.path]:
        case AccessRule.OPEN:
            return free, free, free
        case AccessRule.OPTIONAL_AUTH:
            return free, free, (16, BAD)
        case AccessRule.AUTHENTICATED if f"Config.{method.name}" in EXAMPLES:
            return (3, EMPTY), (7, DENIED), (16, BAD)  # These also check their prefix.
        case AccessRule.AUTHENTICATED | AccessRule.ETCD_AUTHENTICATED:
            return (3, EMPTY), free, (16, BAD)
        case AccessRule.RECIPE:
            return (2, EMPTY), (2, DENIED), (2, BAD)
    user = free if method.path.endswith(FOR_EVERY_USER) else (7, DENIED)
    return (3, EMPTY), user, (16, BAD)


async def with_users(channel: Any) -> tuple[str, str]:
    """Enables authentication. Returns the tokens of root and of a user without roles."""

    async def call(name: str, request: Any) -> bytes:
        path = f"/etcdserverpb.Auth/{name}"
        return bytes(await channel.unary_unary(path)(request.SerializeToString()))

    for name in ("root", "no"):
        await call("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password=name))
    await call("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
    lease = rpc_pb2.LeaseGrantRequest(ID=7, TTL=600).SerializeToString()
    await channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(lease)
    put = rpc_pb2.PutRequest(key=b"held", lease=7).SerializeToString()
    await channel.unary_unary("/etcdserverpb.KV/Put")(put)
    await call("AuthEnable", rpc_pb2.AuthEnableRequest())
    tokens = []
    for name in ("root", "no"):
        response = await call("Authenticate", rpc_pb2.AuthenticateRequest(name=name, password=name))
        tokens.append(rpc_pb2.AuthenticateResponse.FromString(response).token)
    return tokens[0], tokens[1]


@pytest.mark.integration
@in_real_time("uses grpcio")
async def test_every_method_enforces_its_rule(tmp_path: Path) -> None:
    async with registry_cluster(tmp_path, "a") as made:
        registry = made.registries["a"]
        (tmp_path / "keys").write_text(base64.b64encode(bytes(32)).decode())
        vault = SecretCipher(str(tmp_path / "keys"))
        await vault.open()
        logins = token_kinds.logins()
        table = build_api(registry.member, registry.service, logins, vault).table
        front = transport(table)
        (address,) = await front.listen("127.0.0.1:0")
        await front.start()
        async with grpc.aio.insecure_channel(address, options=UNLIMITED) as channel:
            root, user = await with_users(channel)
            wrong = {}

            async def check(method: Method) -> None:
                expected_error = expected(method)
                actual = await asyncio.gather(
                    auth_error(channel, method, None, expected_error[0]),
                    auth_error(channel, method, user, expected_error[1]),
                    auth_error(channel, method, "junk", expected_error[2]),
                )
                if tuple(actual) != expected_error:
                    wrong[method.path] = actual, expected_error

            await asyncio.gather(*map(check, table))
            assert not wrong, "\n".join(f"{path}: {actual}" for path, actual in wrong.items())
            for method in sorted(table, key=lambda method: method.name in LAST):
                if method.name in ("MoveLeader", "Snapshot", "Campaign", "Lock", "Defragment"):
                    continue  # these are slow or block on another client
                if (actual := await auth_error(channel, method, root)) != (0, ""):
                    wrong[method.path] = actual
            assert not wrong
        await front.stop(0)


def test_a_method_without_a_rule_cannot_be_registered() -> None:
    table = MethodTable(RULES)
    with pytest.raises(ValueError, match="no authorization rule for /new"):
        table.unary("/new.Service/Call", lambda _call: b"")
