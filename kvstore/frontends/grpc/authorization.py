"""Per-method authorization rules, enforced while authentication is enabled.

A method that is not in `RULES` cannot be registered. Extensions declare the rules of theirs.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from kvstore.base.extension import installed


class AccessRule(Enum):
    """The requirement that a caller must meet."""

    OPEN = "any caller; tokens are ignored"
    OPTIONAL_AUTH = "any caller, but a token must be valid if present"
    AUTHENTICATED = "any authenticated user"
    ADMIN = "administrators, as of the time of the call; needs a quorum"
    LOCAL_ADMIN = "like ADMIN, but needs no quorum while the member sees authentication disabled"
    ETCD_AUTHENTICATED = "like AUTHENTICATED, but accepts an outdated JWT and an unknown user"
    ETCD_ADMIN = "like LOCAL_ADMIN, but accepts an outdated JWT"
    CHECKED = "the operation performs its own permission check"
    RECIPE = "like CHECKED, but authentication errors lose their status code"
    FAILOVER = "like CHECKED, but an unknown token makes the client try another member"


def _service_rules(service: str, **rules: str) -> dict[str, AccessRule]:
    """Returns the rules of a service. Each keyword names a rule and lists its methods."""
    return {
        f"/{service}/{name}": AccessRule[rule.upper()]
        for rule, names in rules.items()
        for name in names.split()
    }


RULES: Final[dict[str, AccessRule]] = {
    **_service_rules("etcdserverpb.KV", checked="Range RangeStream Put DeleteRange Txn Compact"),
    **_service_rules("etcdserverpb.Watch", checked="Watch"),
    **_service_rules(
        "etcdserverpb.Lease",
        checked="LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases",
    ),
    **_service_rules(
        "etcdserverpb.Cluster",
        etcd_admin="MemberRemove MemberUpdate MemberPromote",
        checked="MemberAdd",  # validates the URLs before checking permissions
        etcd_authenticated="MemberList",
    ),
    **_service_rules(
        "etcdserverpb.Maintenance",
        etcd_admin="Defragment Hash HashKV Snapshot MoveLeader Downgrade",
        checked="Alarm",
        etcd_authenticated="Status",
    ),
    **_service_rules(
        "etcdserverpb.Auth",
        open="Authenticate",
        optional_auth="AuthStatus",
        checked="AuthEnable AuthDisable UserAdd UserGet UserList UserDelete UserChangePassword"
        " UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission"
        " RoleRevokePermission",
    ),
    **_service_rules("kvstore.auth.v1.Tokens", checked="Create Rotate Revoke List"),
    **_service_rules("kvstore.auth.v1.Roles", admin="GrantNamespace RevokeNamespace"),
    **_service_rules(
        "kvstore.quotas.v1.Quotas", admin="SetQuotas RemoveQuota", checked="ListQuotas GetUsage"
    ),
    **_service_rules("kvstore.quotas.v1.LeaseOwners", checked="ListLeases RevokeLeases"),
    **_service_rules("kvstore.secrets.v1.Secrets", checked="Put Get List Reseal"),
    **_service_rules("v3lockpb.Lock", recipe="Lock Unlock"),
    **_service_rules("v3electionpb.Election", recipe="Campaign Proclaim Leader Observe Resign"),
    **_service_rules("grpc.health.v1.Health", open="Check Watch"),
    **_service_rules("grpc.reflection.v1.ServerReflection", open="ServerReflectionInfo"),
    **_service_rules("grpc.reflection.v1alpha.ServerReflection", open="ServerReflectionInfo"),
    **_service_rules(
        "kvstore.registry.v1.Registry",
        checked="Register Heartbeat HeartbeatStream Deregister SetStatus Drain GetInstances"
        " ListServices Watch Ack Explain History EndGuard SetSettings GetSettings CreateNamespace"
        " DeleteNamespace ListNamespaces ConvertChecks",
    ),
    **{
        path: rule
        for each in installed()
        for service, rules in each.rpcs.items()
        for path, rule in _service_rules(service, **rules).items()
    },
}
