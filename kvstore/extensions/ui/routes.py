"""The API's route table, from which both the router and the OpenAPI document are built."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.extensions.mesh.quotas.limits import USAGE_DAYS
from kvstore.extensions.ui import limits, schemas
from kvstore.extensions.ui.schemas import Schema

BASE: Final = "/api/v1"


class Param(NamedTuple):
    """A query parameter or request header."""

    name: str
    description: str
    default: str | int | bool | bytes = ""
    """The default value, whose type is the parameter's type. Bytes indicate a key or key prefix."""
    maximum: int = 2**63 - 1
    """The maximum value of an integer parameter."""
    choices: tuple[str, ...] = ()
    """The allowed values of a string parameter. Empty allows any."""
    form: Schema = schemas.ANY
    """Further constraints for the OpenAPI document. The handler enforces them."""


class ApiRoute(NamedTuple):
    """One API operation."""

    name: str
    """The operation ID, which is also the name of the handler method."""
    method: str
    path: str
    description: str
    response: Schema
    params: tuple[Param, ...] = ()
    headers: tuple[Param, ...] = ()
    body: Schema | None = None
    """The schema of the JSON request body."""
    takes_bytes: bool = False
    """Whether the request body is raw bytes rather than JSON."""
    other_types: tuple[str, ...] = ()
    """Response content types other than JSON."""
    creates: bool = False
    """Whether the operation returns 201 when it creates something."""
    is_open: bool = False
    """Whether the operation is available without authentication."""

    @property
    def is_write(self) -> bool:
        """Whether the operation is a write."""
        return self.method != "GET"

    @property
    def needs_catalog(self) -> bool:
        """Whether the operation needs the service catalog to be loaded."""
        return self.path.split("/")[1] in ("overview", "services", "find", "events")


_NAMESPACE: Final = Param("namespace", "Namespace of the service.", "default", form=schemas.LABEL)
_ANY_NAMESPACE: Final = Param(
    "namespace",
    "Limit the results to this namespace. Empty means all namespaces.",
    form=schemas.MAYBE_LABEL,
)
_AFTER: Final = Param("after", "Pagination cursor: the `next` value of the previous response.")
_KEYS_AFTER: Final = _AFTER._replace(form=schemas.CURSOR)
_IF_MATCH: Final = Param(
    "If-Match",
    'Apply the change only if the key\'s mod revision is this value, such as "42". 0 means that '
    "the key must not exist.",
    form=schemas.IF_MATCH,
)
_IF_NONE_MATCH: Final = Param(
    "If-None-Match", "Set to * to write the key only if it does not exist.", choices=("*",)
)

_SERVICES: Final = (
    ApiRoute(
        "overview",
        "GET",
        "/overview",
        "Get a summary of cluster and service health, and the current user.",
        schemas.OVERVIEW,
    ),
    ApiRoute(
        "services",
        "GET",
        "/services",
        "List services, least healthy first.",
        schemas.SERVICES,
        (
            _ANY_NAMESPACE,
            Param(
                "filter",
                "Search words, all of which must occur in the service's name, tags, versions, "
                "zones or statuses.",
            ),
            Param(
                "limit",
                "Maximum number of services to return.",
                limits.SERVICES_DEFAULT,
                limits.SERVICES_MAX,
            ),
            _AFTER,
        ),
    ),
    ApiRoute(
        "service",
        "GET",
        "/services/{service}",
        "Get a service with its instances, their health check results, and why each is or is not "
        "routable.",
        schemas.SERVICE,
        (
            _NAMESPACE,
            Param(
                "limit",
                "Maximum number of instances to return.",
                limits.INSTANCES_DEFAULT,
                limits.INSTANCES_MAX,
            ),
            _AFTER,
        ),
    ),
    ApiRoute(
        "history",
        "GET",
        "/services/{service}/history",
        "List a service's instance events, oldest first, or its instances at a past time.",
        schemas.HISTORY,
        (
            _NAMESPACE,
            Param(
                "since",
                "Start of the period: a timestamp such as 2026-01-01T12:00:00Z, or an age such as "
                "5m.",
                form=schemas.MOMENT,
            ),
            Param("until", "End of the period, as a timestamp or an age.", form=schemas.MOMENT),
            Param(
                "at",
                "Return the instances as of this timestamp or age, instead of events.",
                form=schemas.MOMENT,
            ),
            Param(
                "limit",
                "Maximum number of events to return. The newest are selected.",
                limits.HISTORY_DEFAULT,
                limits.HISTORY_MAX,
            ),
        ),
    ),
    ApiRoute(
        "find",
        "GET",
        "/find/{service}",
        "List the routable instances of a service.",
        schemas.FOUND,
        (
            _NAMESPACE,
            Param("tags", "Comma-separated tags that an instance must all have."),
            Param("version", "Return only instances of this version."),
            Param("zone", "List instances in this zone first."),
            Param(
                "as",
                "Response format. `text` returns one address per line, such as 10.0.0.1:8080.",
                "json",
                choices=("json", "text"),
            ),
        ),
        other_types=("text/plain",),
    ),
)
_INSTANCES: Final = (
    ApiRoute(
        "register",
        "POST",
        "/services/{service}/instances",
        "Register or update an instance. It stays registered while it sends heartbeats.",
        schemas.REGISTERED,
        (_NAMESPACE,),
        body=schemas.REGISTRATION,
        creates=True,
    ),
    ApiRoute(
        "instance",
        "GET",
        "/services/{service}/instances/{id}",
        "Get an instance, why it is or is not routable, and its recent events.",
        schemas.INSTANCE,
        (_NAMESPACE,),
    ),
    ApiRoute(
        "deregister",
        "DELETE",
        "/services/{service}/instances/{id}",
        "Deregister an instance.",
        schemas.DEREGISTERED,
        (_NAMESPACE, Param("reason", "Reason to record in the history.")),
    ),
    ApiRoute(
        "heartbeat",
        "PUT",
        "/services/{service}/instances/{id}/heartbeat",
        "Send a heartbeat for an instance. The next one is due within `ttl_s` seconds.",
        schemas.HEARTBEAT,
        (_NAMESPACE,),
    ),
    ApiRoute(
        "set_status",
        "POST",
        "/services/{service}/instances/{id}/status",
        "Set an operator override (DRAINING, OUT_OF_SERVICE) or clear it (UP), or set the "
        "instance's own status with `reported`.",
        schemas.STATUS_SET,
        (_NAMESPACE,),
        body=schemas.STATUS,
    ),
)
_EVENTS: Final = (
    ApiRoute(
        "events",
        "GET",
        "/events",
        "Stream changes as server-sent events. By default, streams all services and the cluster "
        "status.",
        schemas.EVENTS,
        (
            Param("services", "Comma-separated names of the services to watch, or * for all."),
            Param(
                "namespace", "Watch only services in this namespace. Empty means all namespaces."
            ),
            Param("keys", "Watch the keys with this prefix.", b""),
            Param("cluster", "Watch the leader, member connectivity and alarms.", False),
            Param("after", "Resume the stream after this revision.", 0),
        ),
        (
            Param(
                "Last-Event-ID",
                "Resume the stream after this revision. Browsers send this header when they "
                "reconnect.",
            ),
        ),
        other_types=("text/event-stream",),
    ),
)
_KEYS: Final = (
    ApiRoute(
        "keys",
        "GET",
        "/keys",
        "List the keys and folders directly under a prefix.",
        schemas.KEYS,
        (
            Param("prefix", "Key prefix to list.", b""),
            Param(
                "delimiter",
                "Separator that groups keys into folders. Empty disables grouping.",
                b"/",
            ),
            Param(
                "limit",
                "Maximum number of keys and folders to return.",
                limits.KEYS_DEFAULT,
                limits.KEYS_MAX,
            ),
            _KEYS_AFTER,
        ),
    ),
    ApiRoute(
        "key",
        "GET",
        "/keys/{key}",
        "Get the value of a key.",
        schemas.KEY,
        (
            Param(
                "as",
                "Response format. `json` returns the revisions and the value as base64 and text.",
                choices=("", "json"),
            ),
            Param("revision", "Read the key as of this revision.", 0),
            Param("history", "Return the key's versions, newest first.", False),
            Param(
                "serializable",
                "Read from this member's local state without contacting a quorum. The result may "
                "be stale.",
                False,
            ),
        ),
        other_types=("text/plain", "application/octet-stream"),
    ),
    ApiRoute(
        "put_key",
        "PUT",
        "/keys/{key}",
        "Write a key. The request body is the value.",
        schemas.WRITTEN,
        (
            Param(
                "lease",
                "ID of the lease to attach the key to, such as 32695410dcc0ca06.",
                form=schemas.LEASE,
            ),
        ),
        (_IF_MATCH, _IF_NONE_MATCH),
        takes_bytes=True,
    ),
    ApiRoute(
        "delete_key",
        "DELETE",
        "/keys/{key}",
        "Delete a key.",
        schemas.DELETED,
        headers=(_IF_MATCH,),
    ),
)
_CLUSTER: Final = (
    ApiRoute(
        "mesh_calls",
        "GET",
        "/mesh/calls",
        "Get request rate, latency and errors between services. Sidecars report only while this "
        "endpoint is being polled.",
        schemas.CALLS,
    ),
    ApiRoute(
        "mesh_policies",
        "GET",
        "/mesh/policies",
        "List the applied mesh resources, including the status of Gateway API resources.",
        schemas.POLICIES,
        (_ANY_NAMESPACE,),
    ),
    ApiRoute(
        "mesh_proxies",
        "GET",
        "/mesh/proxies",
        "List the connected proxies and any configuration that they rejected.",
        schemas.PROXIES,
    ),
    ApiRoute(
        "gateway_keys",
        "GET",
        "/gateway/keys",
        "List the gateway's clients with their usage plans and the age of their API keys.",
        schemas.CLIENTS,
    ),
    ApiRoute(
        "gateway_plans",
        "GET",
        "/gateway/plans",
        "List the usage plans and their quotas.",
        schemas.PLANS,
    ),
    ApiRoute(
        "gateway_usage",
        "GET",
        "/gateway/usage",
        "Get request counts per client, newest first. Times are in UTC.",
        schemas.USAGE,
        (
            Param("client", "Return only this client's usage.", form=schemas.CLIENT),
            Param("by", "Aggregation period.", "day", choices=("day", "hour")),
            Param("days", "Number of days to include.", USAGE_DAYS, USAGE_DAYS),
        ),
    ),
    ApiRoute(
        "cluster",
        "GET",
        "/cluster",
        "List the members with their role, replication lag, disk usage, request rate and latency.",
        schemas.CLUSTER,
    ),
    ApiRoute(
        "login",
        "POST",
        "/login",
        "Log in and get a token. The response also sets it as a cookie.",
        schemas.LOGGED_IN,
        body=schemas.LOGIN,
        is_open=True,
    ),
    ApiRoute(
        "logout",
        "POST",
        "/logout",
        "Log out by deleting the cookie.",
        schemas.EMPTY,
        is_open=True,
    ),
    ApiRoute(
        "openapi",
        "GET",
        "/openapi.json",
        "Get this OpenAPI document.",
        {"type": "object"},
        is_open=True,
    ),
)

ROUTES: Final = (*_SERVICES, *_INSTANCES, *_EVENTS, *_KEYS, *_CLUSTER)
"""All routes, with paths relative to BASE. {key} matches the rest of the path, including
slashes."""
