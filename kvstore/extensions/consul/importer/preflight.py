"""Lists what a Consul cluster uses that will not carry over, with the remedies.

It only reads. The modules that copy records report those that they cannot copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from kvstore.agent.importer.destination import member_reports
from kvstore.agent.importer.http_client import SourceClient
from kvstore.agent.importer.source import Source, SourceSnapshot
from kvstore.cli.service_output.import_report import ImportReporter
from kvstore.client.aio import AsyncClient
from kvstore.extensions.consul.model.instance_data import consul_data, node_of
from kvstore.model.instances import Instance

_ABSENT: Final = (400, 401, 404, 501)
"""The statuses of a feature that this version lacks, or that is disabled."""
_UNREADABLE: Final = (403, 500)
_MESH: Final = "Connect is not supported; move its users to the kvstore mesh"
_UNSUPPORTED: Final[Mapping[str, tuple[Callable[[Any], list[str]], str]]] = {
    "catalog/datacenters": (
        lambda names: names[1:],
        "not imported; import each into its own cluster, and set --remote-datacenter",
    ),
    "acl/auth-methods": (
        lambda rows: [each["Name"] for each in rows],
        "clients cannot log in; give them tokens",
    ),
    **dict.fromkeys(
        ("namespaces", "partitions"),
        (
            lambda rows: [each["Name"] for each in rows if each["Name"] != "default"],
            "not imported; move the contents to the default one",
        ),
    ),
    "peerings": (
        lambda rows: [each["Name"] for each in rows],
        "cluster peering is not supported; use --remote-datacenter",
    ),
    "connect/intentions": (
        lambda rows: [f"{each['SourceName']} => {each['DestinationName']}" for each in rows],
        _MESH,
    ),
    **{
        f"config/{kind}": (lambda rows: [each["Name"] for each in rows], _MESH)
        for kind in (
            *("proxy-defaults", "service-defaults"),
            *("service-resolver", "service-router", "service-splitter"),
        )
    },
    "query": (
        lambda rows: [x["Name"] or x["ID"] for x in rows if x["Service"].get("Connect")],
        _MESH,
    ),
    "health/state/any": (
        lambda rows: [
            f"{each['Node']}/{each['CheckID']}"
            for each in rows
            if each.get("Type") in ("alias", "docker", "h2ping", "os_service", "udp")
        ],
        "kvstore's agent rejects this type of check; use an HTTP, TCP, gRPC, TTL or script check",
    ),
}
"""By path, what selects the names of the items from the response, and the remedy."""
_PROXY: Final = "kvstore's agent has no such setting; put a proxy in front of it"
_SETTINGS: Final[Mapping[str, tuple[object, str]]] = {
    "DNSDomain": ("consul.", "start the members with this domain in --dns-consul-domain"),
    "DNSAltDomain": (None, "kvstore serves one Consul domain; rewrite this one in the resolver"),
    "DNSRecursors": (None, "kvstore does not recurse; forward only Consul's domain to it"),
    "DNSOnlyPassing": (None, "DNS also returns instances with warnings; use a prepared query"),
    "TranslateWANAddrs": (None, "addresses are not translated; register reachable ones"),
    "KVMaxValueSize": (512 * 1024, "kvstore accepts values of up to 512 KiB; split larger ones"),
    "Watches": (None, "kvstore's agent runs no watches; run `consul watch` for each"),
    **dict.fromkeys(
        ("HTTPSAddrs", "HTTPBlockEndpoints", "HTTPResponseHeaders", "AllowWriteHTTPFrom"),
        (None, _PROXY),
    ),
}
"""By the name in `agent/self`, the value that kvstore has too, and the remedy for any other."""
_EXPOSED: Final = (
    "Consul hides it from DNS on some or all nodes, but no user restricts a member's DNS; "
    "enable authentication and set --dns-user, or use --accept to expose it"
)
_MAYBE_EXPOSED: Final = (
    "Consul hides it from DNS on some or all nodes; check that every member with --listen-dns has "
    "a --dns-user that cannot read it"
)
_RESTART: Final = (
    "a service manager would restart Consul's agent after SIGKILL, and it would take the port "
    "back; disable restarts on this host first, as with Restart=no and `systemctl disable consul`"
)


class Preflight:
    """Wraps a source. It reports with the first read, and omits the instances that Consul's DNS
    hides and the members' DNS would expose."""

    def __init__(
        self,
        source: Source,
        http: SourceClient,
        client: AsyncClient,
        reporter: ImportReporter,
        *,
        warn_of_keys: bool,
    ) -> None:
        self._source, self._http, self._client, self._reporter = source, http, client, reporter
        self._warn_of_keys = warn_of_keys
        self._has_reported = False
        self._dns_is_open = False
        """Whether a member serves all services over DNS."""

    async def read(self) -> SourceSnapshot:
        """Returns the instances to copy. Raises SourceError or EtcdError."""
        snapshot = await self._source.read()
        if not self._has_reported:
            await self._check_dns(snapshot)
            await self._check_features(snapshot)
            await self._check_keys()
            self._has_reported = True
        if not self._dns_is_open:
            return snapshot
        hidden = [x for x in await self._hidden(snapshot) if not self._reporter.accepts(_item(x))]
        items = self._reporter.left_out["services"] = sorted(set(map(_item, hidden)))
        names = {each.name for each in hidden}
        return snapshot._replace(
            instances=tuple(each for each in snapshot.instances if each.name not in names),
            skipped={**snapshot.skipped, **dict.fromkeys(items, _EXPOSED)},
        )

    async def changed(self) -> None:
        """Waits for the source."""
        await self._source.changed()

    async def _hidden(self, snapshot: SourceSnapshot) -> list[Instance]:
        """Returns the instances that DNS cannot read. Like a request without a token, it uses the
        agent's default token, and needs permission for both the service and the node."""
        services, rows = [
            (await self._http.get(f"/v1/catalog/{each}", accept=(403,), anonymous=True)).data or ()
            for each in ("services", "nodes")
        ]
        nodes = {each["Node"] for each in rows}
        return [
            each
            for each in snapshot.instances
            if node_of(each) not in nodes
            or consul_data(each).get("name", each.service) not in services
        ]

    async def _check_dns(self, snapshot: SourceSnapshot) -> None:
        reports, from_all = await member_reports(self._client, "listen-dns")
        self._dns_is_open = any(not (x.auth_enabled and "dns-user" in x.flags) for x in reports)
        if (reports or not from_all) and not self._dns_is_open:
            self._warn(sorted(map(_item, await self._hidden(snapshot))), _MAYBE_EXPOSED)

    async def _check_features(self, snapshot: SourceSnapshot) -> None:
        for path, (select, remedy) in _UNSUPPORTED.items():
            self._warn((f"{path}: {x}" for x in select(await self._get(path) or [])), remedy)
        settings = (await self._get("agent/self") or {}).get("DebugConfig", {})
        for name, (same, remedy) in _SETTINGS.items():
            if settings.get(name) and settings[name] != same:
                self._warn([f"setting {name}"], remedy)
        more = ((x.service, consul_data(x).get("more", {})) for x in snapshot.instances)
        self._warn((f"service {name}" for name, x in more if x.get("Kind")), _MESH)
        # A server's agent is replaced only if it may have applications.
        agents = await self._get("agent/members") or ()
        hosts = [x for x in agents if snapshot.instances or x["Tags"].get("role") != "consul"]
        self._warn((f"host {each['Name']}" for each in hosts), _RESTART)

    async def _check_keys(self) -> None:
        if self._warn_of_keys and await self._get("kv/?recurse&keys&separator=/"):
            self._warn(["keys"], "not copied; add --keys")
        sessions = {each["ID"]: each for each in await self._get("session/list") or ()}
        for entry in (sessions and await self._get("kv/?recurse")) or ():
            if session := sessions.get(entry.get("Session")):
                lost = "key" if session["Behavior"] == "delete" else "lock"
                remedy = (
                    f"held by a session on {session['Node']}, so the {lost} does not carry over; "
                    "stop all contenders, and switch their hosts together"
                )
                self._warn([f"lock {entry['Key']}"], remedy)

    async def _get(self, path: str) -> Any:
        """Returns the response's body, or None if there is nothing to check."""
        response = await self._http.get(f"/v1/{path}", accept=(*_ABSENT, *_UNREADABLE))
        is_filtered = response.headers.get("X-Consul-Results-Filtered-By-ACLs") == "true"
        if response.status in _UNREADABLE or is_filtered:
            remedy = f"not fully checked (status {response.status}); use a management token"
            self._warn([path.partition("?")[0]], remedy)
        return response.data

    def _warn(self, names: Iterable[str], remedy: str) -> None:
        for name in dict.fromkeys(names):
            self._reporter.report_node("warning", name, remedy)


def _item(instance: Instance) -> str:
    """Returns the name under which an instance is reported and accepted."""
    return f"service {instance.service}"
