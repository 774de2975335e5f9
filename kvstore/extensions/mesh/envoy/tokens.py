"""Translates RequestAuthentications into Envoy's JWT filter configuration.

A request without a token is allowed; one with an invalid token gets a 401. The payload of a valid
token is stored in dynamic metadata for the RBAC rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from envoy.config.core.v3.http_uri_pb2 import HttpUri
from envoy.config.route.v3.route_components_pb2 import RouteMatch
from envoy.extensions.filters.http.jwt_authn.v3.config_pb2 import (
    JwksAsyncFetch,
    JwtAuthentication,
    JwtProvider,
    JwtRequirement,
    JwtRequirementOrList,
    RemoteJwks,
    RequirementRule,
)
from google.protobuf.empty_pb2 import Empty

from kvstore.extensions.mesh.envoy.matching import header_match
from kvstore.extensions.mesh.envoy.messages import duration
from kvstore.extensions.mesh.envoy.names import port_number
from kvstore.extensions.mesh.envoy.principals import TOKEN_PAYLOAD
from kvstore.extensions.mesh.issuers import ISSUERS, KeyRequest
from kvstore.extensions.mesh.resources.access import JwtRule
from kvstore.extensions.mesh.resources.common_types import SCHEME_PORTS, StringMatch
from kvstore.model.names import ValidationError

AGENT_KEYS_MS: Final = 60_000
"""How long Envoy caches an issuer's keys from its agent."""
AGENT_RETRY_MS: Final = 5_000
"""Retry interval while the keys are unavailable. Each request with such a token also triggers a
fetch."""
AGENT_MS: Final = 1_000
"""Added to the issuer's timeout to get Envoy's timeout for the agent."""

KEYS: Final = "keys"


class KeyServer(NamedTuple):
    """A JWKS server. Its string form is the cluster name."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{KEYS}|{self.port}|{self.scheme}|{self.host}"

    @classmethod
    def of(cls, text: str) -> KeyServer:
        """Parses the string form. Raises `ValidationError`."""
        parts = text.split("|")
        if len(parts) != 4 or parts[0] != KEYS or not port_number(parts[1]):
            raise ValidationError(f"invalid JWKS cluster name {text!r:.300}")
        return cls(parts[2], parts[3], int(parts[1]))

    @classmethod
    def of_url(cls, url: str) -> KeyServer:
        """Returns the server of a URL."""
        found = urlsplit(url)
        return cls(found.scheme, found.hostname or "", found.port or SCHEME_PORTS[found.scheme])


def authentication(
    rules: Iterable[JwtRule],
    by_host: Sequence[tuple[StringMatch, Sequence[JwtRule]]] = (),
    *,
    agent_fetches: bool = False,
) -> tuple[JwtAuthentication, list[str]] | None:
    """Returns the filter configuration and its JWKS clusters, or None if no issuer has keys. With
    `agent_fetches`, the agent also fetches the keys at a `jwksUri`.

    The first entry of `by_host` that matches a request's host adds its rules to `rules`.

    An issuer without keys is omitted because its tokens cannot be verified. `mesh apply` rejects
    such a policy, but another client may have stored one.
    """
    common = list(rules)
    scoped = {id(rule): rule for _, own in by_host for rule in own}.values()
    usable = sorted(
        (each for each in (*common, *scoped) if each.has_keys),
        key=lambda rule: (rule.issuer, rule.jwks_uri),
    )
    if not usable:
        return None
    providers = {f"issuer-{at}": _provider(rule, agent_fetches) for at, rule in enumerate(usable)}
    config = JwtAuthentication(bypass_cors_preflight=True, providers=providers)
    for host, own in (*by_host, (None, ())):
        match = RouteMatch(prefix="/", headers=[header_match(":authority", host)] if host else ())
        names = [f"issuer-{at}" for at, rule in enumerate(usable) if rule in common or rule in own]
        config.rules.append(RequirementRule(match=match, requires=_optional_token(names)))
    servers = (str(KeyServer.of_url(each.jwks_uri)) for each in usable if each.jwks_uri)
    return config, [] if agent_fetches else list(dict.fromkeys(servers))


def _optional_token(providers: Sequence[str]) -> JwtRequirement | None:
    """Accepts a token of any of these providers, or no token. Returns None if there are none."""
    if not providers:
        return None
    any_of = [JwtRequirement(provider_name=name) for name in sorted(providers)]
    any_of.append(JwtRequirement(allow_missing=Empty()))
    return JwtRequirement(requires_any=JwtRequirementOrList(requirements=any_of))


def _provider(rule: JwtRule, agent_fetches: bool) -> JwtProvider:
    delimited = dict.fromkeys(("scope", "permission", *rule.space_delimited_claims))
    return JwtProvider(
        issuer=rule.issuer,
        audiences=rule.audiences,
        local_jwks={"inline_string": rule.jwks} if rule.jwks else None,
        remote_jwks=None if rule.jwks else _remote_keys(rule, agent_fetches),
        forward=rule.forward_original_token,
        from_headers=[
            {"name": each.name, "value_prefix": each.prefix} for each in rule.from_headers
        ],
        from_params=rule.from_params,
        from_cookies=rule.from_cookies,
        forward_payload_header=rule.output_payload_to_header,
        payload_in_metadata=TOKEN_PAYLOAD,
        normalize_payload_in_metadata={"space_delimited_claims": list(delimited)},
        claim_to_headers=[
            {"header_name": header, "claim_name": claim}
            for header, claim in sorted(rule.output_claim_to_headers.items())
        ],
    )


def _remote_keys(rule: JwtRule, agent_fetches: bool) -> RemoteJwks:
    # Fetch keys in the background so that no request waits for them.
    config = RemoteJwks(async_fetch=JwksAsyncFetch(fast_listener=True))
    if rule.is_discovered or agent_fetches:
        request = KeyRequest(rule.jwks_uri or rule.issuer, rule.timeout_ms, bool(rule.jwks_uri))
        timeout = duration(rule.timeout_ms + AGENT_MS)
        config.http_uri.CopyFrom(HttpUri(uri=request.url, cluster=ISSUERS, timeout=timeout))
        config.cache_duration.CopyFrom(duration(AGENT_KEYS_MS))
        config.async_fetch.failed_refetch_duration.CopyFrom(duration(AGENT_RETRY_MS))
    else:
        server = str(KeyServer.of_url(rule.jwks_uri))
        timeout = duration(rule.timeout_ms)
        config.http_uri.CopyFrom(HttpUri(uri=rule.jwks_uri, cluster=server, timeout=timeout))
    return config
