"""The API's route table, from which both the router and the OpenAPI document are built."""

from __future__ import annotations

from typing import Final

from kvstore.base.extension import contributed
from kvstore.extensions.ui import limits, schemas
from kvstore.extensions.ui.request import ANY_NAMESPACE, ApiRoute, Param

_NAMESPACE: Final = Param("namespace", "Namespace of the service.", "default", form=schemas.LABEL)
_AFTER: Final = Param("after", "Pagination cursor: the `next` value of the previous response.")
_KEY: Final = Param(
    "key",
    "The key, if the path is /keys/-. Proxies and browsers rewrite slashes and dots in a path, but "
    "not in a query.",
    b"",
)
_PRESERVE: Final = Param(
    "preserve",
    "Change nothing else: keep the lease and Consul's flags, and reject a key of ZooKeeper's tree.",
    False,
)
_IF_MATCH: Final = Param(
    "If-Match",
    'Apply the change only if the key\'s mod revision is this value, such as "42". 0 means that '
    "the key must not exist.",
    form=schemas.IF_MATCH,
)
_IF_NONE_MATCH: Final = Param(
    "If-None-Match", "Set to * to write the key only if it does not exist.", choices=("*",)
)

EXTENSION_HANDLERS: Final = [each for group in contributed("ui.handlers") for each in group]
"""The `HandlerGroup` classes of other extensions."""

ROUTES: Final[tuple[ApiRoute, ...]] = (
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
            ANY_NAMESPACE,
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
    ApiRoute(
        "register",
        "POST",
        "/services/{service}/instances",
        "Register or update an instance. It stays registered while it sends heartbeats. With a "
        "`revision`, the request fails with 409 unless the stored instance still has it.",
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
        "instance's own status with `reported`. With `expected`, fail unless that is the current "
        "override.",
        schemas.STATUS_SET,
        (_NAMESPACE,),
        body=schemas.STATUS,
    ),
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
            _AFTER._replace(form=schemas.CURSOR),
        ),
    ),
    ApiRoute(
        "key",
        "GET",
        "/keys/{key}",
        "Get the value of a key.",
        schemas.KEY,
        (
            _KEY,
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
                "ID of the lease to attach the key to, such as 32695410dcc0ca06. Cannot be "
                "combined with `preserve`.",
                form=schemas.LEASE,
            ),
            _PRESERVE,
            _KEY,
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
        (_PRESERVE, _KEY),
        (_IF_MATCH,),
    ),
    *(route for each in EXTENSION_HANDLERS for route in each.routes),
    ApiRoute(
        "usage",
        "GET",
        "/usage",
        "List the usage and the limits of the namespaces and users, and of the prefixes and roles "
        "that have a quota.",
        schemas.USAGE,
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
        "Log in and get a token. The response also sets it as a cookie. One of the user's "
        "long-lived tokens can replace the password.",
        schemas.LOGGED_IN,
        body=schemas.LOGIN,
        is_open=True,
    ),
    ApiRoute(
        "logout",
        "POST",
        "/logout",
        "End the session of the cookie or of the bearer token on every member, and delete the "
        "cookie. A long-lived token stays valid.",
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
"""All routes, with paths relative to BASE. {key} matches the rest of the path, including
slashes."""
