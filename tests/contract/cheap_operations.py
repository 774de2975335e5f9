"""The operations that have no flood, each with the reason why it needs none."""

from __future__ import annotations

from typing import Final


def _of(api: str, names: str) -> list[str]:
    return [f"{api} {name.strip()}" for name in names.split(",")]


def _rpcs(service: str, names: str) -> list[str]:
    return [f"grpc {service}/{name}" for name in names.split()]


REASONS: Final = {
    "It stores what the request contains, or changes or removes one record of limited size.": [
        *_rpcs("Lease", "LeaseGrant"),
        *_rpcs("Lock", "Unlock"),
        *_rpcs("Election", "Proclaim Resign"),
        *_rpcs("Registry", "Register Heartbeat Deregister SetStatus Ack EndGuard SetSettings"),
        *_rpcs("Registry", "CreateNamespace DeleteNamespace ConvertChecks"),
        *_rpcs("Tokens", "Create Rotate Revoke"),
        *_rpcs("Secrets", "Put"),
        *_rpcs("Identity", "Sign"),
        *_rpcs("Auth", "Authenticate UserChangePassword"),
        *_of("consul", "PUT kv/, PUT event/fire/, POST query, PUT query/, DELETE query/"),
        *_of("consul", "PUT session/create, PUT session/renew/, PUT catalog/register"),
        *_of("consul", "PUT agent/service/register, PUT agent/service/deregister/"),
        *_of("consul", "PUT agent/service/maintenance/, PUT agent/maintenance"),
        *_of("consul", "PUT agent/check/register, PUT agent/check/deregister/"),
        *_of("consul", "PUT agent/check/pass/, PUT agent/check/warn/, PUT agent/check/fail/"),
        *_of("consul", "PUT agent/check/update/"),
        *_of("eureka", "POST apps/*, PUT apps/*/*, DELETE apps/*/*, PUT apps/*/*/metadata"),
        *_of("eureka", "PUT apps/*/*/status, DELETE apps/*/*/status"),
        *_of("ui", "POST /services/{service}/instances, DELETE /services/{service}/instances/{id}"),
        *_of("ui", "PUT /services/{service}/instances/{id}/heartbeat, PUT /keys/{key}"),
        *_of("ui", "POST /services/{service}/instances/{id}/status, POST /login, POST /logout"),
        *_of("zookeeper", "CREATE, CREATE2, CREATE_CONTAINER, CREATE_TTL, DELETE, SET_DATA"),
        *_of("zookeeper", "AUTH, SASL, REMOVE_WATCHES"),
    ],
    "It returns one record, or a summary, whose size is limited.": [
        *_rpcs("Config", "ListVersions"),
        *_of("ui", "GET /config/versions"),
        *_rpcs("Cluster", "MemberList"),
        *_rpcs("Maintenance", "Alarm Status"),
        *_rpcs("Auth", "AuthStatus"),
        *_rpcs("Health", "Check"),
        *_rpcs("Registry", "Explain GetSettings"),
        *_rpcs("Secrets", "Get"),
        *_rpcs("Identity", "Authorities"),
        *_rpcs("Authorization", "Check"),
        *_of("consul", "GET agent/self, GET agent/version, GET agent/members, GET agent/service/"),
        *_of("consul", "GET agent/health/service/id/, GET session/info/, GET catalog/datacenters"),
        *_of("consul", "GET status/leader, GET status/peers, GET operator/autopilot/health"),
        *_of("consul", "GET operator/raft/configuration, GET acl/token/self, GET acl/token/"),
        *_of("consul", "GET acl/policy/, GET acl/policy/name/, GET acl/role/, GET acl/role/name/"),
        *_of("consul", "POST internal/acl/authorize"),
        *_of("eureka", "GET apps/*/*, GET instances/*"),
        *_of("ui", "GET /overview, GET /cluster, GET /openapi.json, GET /keys/{key}"),
        *_of("ui", "GET /services/{service}/instances/{id}"),
        *_of("zookeeper", "GET_DATA, GET_ACL, CHECK, CHECK_WATCHES, SYNC, PING, WHO_AM_I"),
        *_of("zookeeper", "GET_ALL_CHILDREN_NUMBER"),
    ],
    "It has a fixed response: a redirect, an empty list or an error.": [
        *_of("consul", "GET kv, PUT kv, DELETE kv, GET config/, GET acl/replication"),
        *_of("consul", "GET acl/, PUT acl/, POST acl/, DELETE acl/"),
        *_of("consul", "GET acl/auth-methods, GET acl/binding-rules, GET catalog/connect/"),
        *_of("consul", "GET health/connect/, GET health/ingress/"),
        *_of("consul", "GET coordinate/nodes, GET coordinate/datacenters"),
        *_of("zookeeper", "RECONFIG"),
    ],
    "It removes or changes many records in slices, once: a repeated request finds nothing to do.": [
        *_rpcs("KV", "Compact"),
        *_rpcs("LeaseOwners", "RevokeLeases"),
        *_rpcs("Registry", "Drain"),
        *_of("consul", "DELETE kv/, PUT session/destroy/, PUT catalog/deregister"),
        *_of("ui", "DELETE /keys/{key}"),
        *_of("zookeeper", "CLOSE_SESSION"),
    ],
    "It lists one short row for each service or namespace, from a table that clients share.": [
        *_rpcs("Registry", "ListServices ListNamespaces"),
        *_of("ui", "GET /services"),
    ],
    "It is reserved by the same code as an operation with a flood.": [
        *_rpcs("Health", "Watch"),  # like every stream
        *_rpcs("ServerReflection", "ServerReflectionInfo"),
        *_rpcs("Mesh", "Follow"),
        *_of("consul", "GET query/"),  # like health/service/
        *_of("zookeeper", "GET_EPHEMERALS"),  # like MULTI_READ
        *_of("zookeeper", "SET_WATCHES"),  # like SET_WATCHES2
    ],
    "A member runs only a fixed number of them at a time.": [
        *_rpcs("Config", "ListPrefixes"),
        *_of("ui", "GET /config/prefixes"),
        *_rpcs("Maintenance", "Snapshot Defragment"),
        *_of("consul", "GET snapshot, PUT snapshot"),
        *_of("ui", "GET /events"),
    ],
    "It administers the cluster, its users or its mesh, and so needs that permission.": [
        *_rpcs("Config", "DeleteHistory"),
        *_rpcs("Cluster", "MemberAdd MemberRemove MemberUpdate MemberPromote"),
        *_rpcs("Maintenance", "MoveLeader Downgrade"),
        *_rpcs("Auth", "AuthEnable AuthDisable UserAdd UserDelete UserGrantRole UserRevokeRole"),
        *_rpcs("Auth", "RoleAdd RoleDelete RoleGrantPermission RoleRevokePermission"),
        *_rpcs("Roles", "GrantNamespace RevokeNamespace"),
        *_rpcs("Quotas", "SetQuotas RemoveQuota"),
        *_rpcs("Secrets", "Reseal"),
        *_rpcs("Identity", "Rotate"),
        *_rpcs("Diagnostics", "Report"),
        *_rpcs("Mesh", "Apply Delete"),
        *_rpcs("Gateway", "SetPlan PutPlan DeletePlan CreateKey ImportKey ChangePlan RotateKey"),
        *_rpcs("Gateway", "RevokeKey Apply"),
        *_rpcs("Consul", "ImportAcl"),
        *_rpcs("ZooKeeper", "ImportNodes RaiseRevision"),
        *_of("consul", "PUT acl/bootstrap, PUT acl/policy, PUT acl/policy/, DELETE acl/policy/"),
        *_of("consul", "PUT acl/role, PUT acl/role/, DELETE acl/role/"),
        *_of("consul", "PUT acl/token, PUT acl/token/, DELETE acl/token/"),
    ],
    "It lists configuration. The response is charged once it is built.": [
        *_rpcs("Quotas", "ListQuotas"),
        *_rpcs("Auth", "UserGet UserList RoleGet RoleList"),
        *_rpcs("Tokens", "List"),
        *_rpcs("Secrets", "List"),
        *_rpcs("Mesh", "Get Lint Explain GetTraffic AllocateAddresses"),
        *_rpcs("Gateway", "ListPlans ListKeys GetUsage"),
        *_of("consul", "GET acl/policies, GET acl/roles, GET acl/tokens"),
        *_of("ui", "GET /mesh/calls, GET /mesh/policies, GET /mesh/proxies"),
        *_of("ui", "GET /gateway/keys, GET /gateway/plans, GET /gateway/usage"),
    ],
}
