"""Lists what the API offers. This one table makes the routes and the OpenAPI document. Pure."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.doors.web import limits, schemas
from kvstore.doors.web.schemas import Schema
from kvstore.mesh.plans.limits import USAGE_DAYS

__all__ = ("BASE", "ROUTES", "Param", "Route")

BASE: Final = "/api/v1"


class Param(NamedTuple):
    """A parameter of the query, or a header."""

    name: str
    about: str
    default: str | int | bool | bytes = ""
    """The default also says what kind of value it is. Bytes stand for a key, or for the beginning
    of some."""
    most: int = 2**63 - 1
    """The largest number that is allowed."""
    choices: tuple[str, ...] = ()
    """The texts that are allowed; without any, all are."""
    form: Schema = schemas.ANY
    """More rules for a text. The handler checks them, and this is for the description."""


class Route(NamedTuple):
    """One operation."""

    name: str
    """The method with this name answers it."""
    method: str
    path: str
    about: str
    answer: Schema
    params: tuple[Param, ...] = ()
    headers: tuple[Param, ...] = ()
    body: Schema | None = None
    """The schema of the JSON in the body."""
    takes_bytes: bool = False
    """Whether the body is something else than JSON."""
    also: tuple[str, ...] = ()
    """The content types of answers that are not JSON."""
    creates: bool = False
    """Whether it answers with 201 when something new was made."""
    is_open: bool = False
    """Whether it needs no login."""

    @property
    def changes(self) -> bool:
        """Whether it changes something."""
        return self.method != "GET"

    @property
    def is_about_services(self) -> bool:
        """Whether the member has to know the services."""
        return self.path.split("/")[1] in ("overview", "services", "find", "events")


_NAMESPACE: Final = Param(
    "namespace", "The namespace of the service.", "default", form=schemas.LABEL
)
_ANY_NAMESPACE: Final = Param(
    "namespace", "Only of this namespace; all if empty.", form=schemas.MAYBE_LABEL
)
_AFTER: Final = Param("after", "Goes on behind an earlier answer: its `next`.")
_KEYS_AFTER: Final = _AFTER._replace(form=schemas.CURSOR)
_IF_MATCH: Final = Param(
    "If-Match",
    'Only if the key was last changed by this revision, as in "42"; 0: if it is new.',
    form=schemas.IF_MATCH,
)
_IF_NONE_MATCH: Final = Param("If-None-Match", "*: only if there is no such key.", choices=("*",))

_SERVICES: Final = (
    Route(
        "overview",
        "GET",
        "/overview",
        "Whether all is well: the cluster, its services, and who asks.",
        schemas.OVERVIEW,
    ),
    Route(
        "services",
        "GET",
        "/services",
        "Services, those first that need a look.",
        schemas.SERVICES,
        (
            _ANY_NAMESPACE,
            Param("filter", "Words that all occur in name, tags, versions, zones or statuses."),
            Param("limit", "Most services.", limits.SERVICES_USUAL, limits.SERVICES_MAX),
            _AFTER,
        ),
    ),
    Route(
        "service",
        "GET",
        "/services/{service}",
        "One service: its instances, what their checks said, and why they get requests or not.",
        schemas.SERVICE,
        (
            _NAMESPACE,
            Param("limit", "Most instances.", limits.INSTANCES_USUAL, limits.INSTANCES_MAX),
            _AFTER,
        ),
    ),
    Route(
        "history",
        "GET",
        "/services/{service}/history",
        "What happened to the instances of a service, oldest first; or who was there at a time.",
        schemas.HISTORY,
        (
            _NAMESPACE,
            Param(
                "since",
                "A time such as 2026-01-01T12:00:00Z, or how long ago: 5m.",
                form=schemas.MOMENT,
            ),
            Param("until", "The same, for the end.", form=schemas.MOMENT),
            Param("at", "Who was there then, and how.", form=schemas.MOMENT),
            Param("limit", "Most changes, the newest.", limits.HISTORY_USUAL, limits.HISTORY_MAX),
        ),
    ),
    Route(
        "find",
        "GET",
        "/find/{service}",
        "The instances that can be called.",
        schemas.FOUND,
        (
            _NAMESPACE,
            Param("tags", "Only with all of these tags, separated by commas."),
            Param("version", "Only of this version."),
            Param("zone", "Those of this zone come first."),
            Param(
                "as", "text: a line for each, as 10.0.0.1:8080.", "json", choices=("json", "text")
            ),
        ),
        also=("text/plain",),
    ),
)
_INSTANCES: Final = (
    Route(
        "register",
        "POST",
        "/services/{service}/instances",
        "Register an instance, or change it. It stays as long as it sends heartbeats.",
        schemas.REGISTERED,
        (_NAMESPACE,),
        body=schemas.REGISTRATION,
        creates=True,
    ),
    Route(
        "instance",
        "GET",
        "/services/{service}/instances/{id}",
        "One instance, why it gets requests or not, and what happened to it lately.",
        schemas.INSTANCE,
        (_NAMESPACE,),
    ),
    Route(
        "deregister",
        "DELETE",
        "/services/{service}/instances/{id}",
        "Remove an instance.",
        schemas.DEREGISTERED,
        (_NAMESPACE, Param("reason", "For the history.")),
    ),
    Route(
        "heartbeat",
        "PUT",
        "/services/{service}/instances/{id}/heartbeat",
        "Say that an instance lives; the next time is due before `ttl_s` are over.",
        schemas.HEARTBEAT,
        (_NAMESPACE,),
    ),
    Route(
        "set_status",
        "POST",
        "/services/{service}/instances/{id}/status",
        "Take an instance out (DRAINING, OUT_OF_SERVICE) and back (UP), as an operator; or tell, "
        "by `reported`, how it is itself.",
        schemas.STATUS_SET,
        (_NAMESPACE,),
        body=schemas.STATUS,
    ),
)
_EVENTS: Final = (
    Route(
        "events",
        "GET",
        "/events",
        "What changes, as server-sent events. Without parameters: all services, and the cluster.",
        schemas.EVENTS,
        (
            Param("services", "Names of services, separated by commas; *: all of them."),
            Param("namespace", "Only services of this namespace; all if empty."),
            Param("keys", "Keys that begin so.", b""),
            Param("cluster", "Who leads, who is connected, and alarms.", False),
            Param("after", "Begins behind this revision.", 0),
        ),
        (Param("Last-Event-ID", "The same, from a browser that comes back."),),
        also=("text/event-stream",),
    ),
)
_KEYS: Final = (
    Route(
        "keys",
        "GET",
        "/keys",
        "Keys and folders directly below a prefix.",
        schemas.KEYS,
        (
            Param("prefix", "What the keys begin with.", b""),
            Param("delimiter", "Ends the name of a folder; empty: there are none.", b"/"),
            Param("limit", "Most keys and folders.", limits.KEYS_USUAL, limits.KEYS_MAX),
            _KEYS_AFTER,
        ),
    ),
    Route(
        "key",
        "GET",
        "/keys/{key}",
        "The value of a key.",
        schemas.KEY,
        (
            Param("as", "json: with its revisions, as base64 and text.", choices=("", "json")),
            Param("revision", "As it was at this revision.", 0),
            Param("history", "Its versions, newest first.", False),
            Param("serializable", "As this member knows it, without asking a majority.", False),
        ),
        also=("text/plain", "application/octet-stream"),
    ),
    Route(
        "put_key",
        "PUT",
        "/keys/{key}",
        "Write a key: the body is its value.",
        schemas.WRITTEN,
        (Param("lease", "It goes with this lease, as in 32695410dcc0ca06.", form=schemas.LEASE),),
        (_IF_MATCH, _IF_NONE_MATCH),
        takes_bytes=True,
    ),
    Route(
        "delete_key",
        "DELETE",
        "/keys/{key}",
        "Delete a key.",
        schemas.DELETED,
        headers=(_IF_MATCH,),
    ),
)
_CLUSTER: Final = (
    Route(
        "mesh_calls",
        "GET",
        "/mesh/calls",
        "Who calls whom, how often, how slow, and what fails. Sidecars tell while somebody asks.",
        schemas.CALLS,
    ),
    Route(
        "mesh_policies",
        "GET",
        "/mesh/policies",
        "The mesh's resources as they were applied; those of the Gateway API with their status.",
        schemas.POLICIES,
        (_ANY_NAMESPACE,),
    ),
    Route(
        "mesh_proxies",
        "GET",
        "/mesh/proxies",
        "The proxies that are connected, and what they refused.",
        schemas.PROXIES,
    ),
    Route(
        "gateway_keys",
        "GET",
        "/gateway/keys",
        "Clients of the gateway: their plans, and how old their API keys are.",
        schemas.CLIENTS,
    ),
    Route(
        "gateway_plans",
        "GET",
        "/gateway/plans",
        "What the plans of clients allow.",
        schemas.PLANS,
    ),
    Route(
        "gateway_usage",
        "GET",
        "/gateway/usage",
        "How often clients called, the newest first; in UTC.",
        schemas.USAGE,
        (
            Param("client", "Only calls of this one.", form=schemas.CLIENT),
            Param("by", "What calls are added up by.", "day", choices=("day", "hour")),
            Param("days", "How far back.", USAGE_DAYS, USAGE_DAYS),
        ),
    ),
    Route(
        "cluster",
        "GET",
        "/cluster",
        "The members: who leads, how far each is, its disk, its requests and how long they take.",
        schemas.CLUSTER,
    ),
    Route(
        "login",
        "POST",
        "/login",
        "Get a token for a user; browsers keep it as a cookie.",
        schemas.LOGGED_IN,
        body=schemas.LOGIN,
        is_open=True,
    ),
    Route(
        "logout",
        "POST",
        "/logout",
        "Have the browser forget the cookie.",
        schemas.EMPTY,
        is_open=True,
    ),
    Route(
        "openapi",
        "GET",
        "/openapi.json",
        "This description.",
        {"type": "object"},
        is_open=True,
    ),
)

ROUTES: Final = (*_SERVICES, *_INSTANCES, *_EVENTS, *_KEYS, *_CLUSTER)
"""The paths are below BASE. {key} goes on to the end, slashes included."""
