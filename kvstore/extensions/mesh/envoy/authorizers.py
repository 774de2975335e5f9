"""External authorization for AuthorizationPolicies with the CUSTOM action.

As in Istio, this takes two Envoy filters. An RBAC filter in shadow mode records the matching rule
in dynamic metadata without rejecting anything. An `ext_authz` filter calls the authorizer if that
metadata is present.

For HTTP, a third filter records that the pair has run. A DENY rule rejects matching requests
without that record, so a listener that lacks the pair fails closed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from envoy.config.accesslog.v3.accesslog_pb2 import AccessLogFilter, MetadataFilter
from envoy.config.core.v3.base_pb2 import HeaderValue
from envoy.config.core.v3.config_source_pb2 import ApiVersion
from envoy.config.core.v3.grpc_service_pb2 import GrpcService
from envoy.config.core.v3.http_uri_pb2 import HttpUri
from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.rbac.v3.rbac_pb2 import RBAC, Policy, Principal, SourcedMetadata
from envoy.extensions.filters.http.ext_authz.v3.ext_authz_pb2 import (
    AuthorizationRequest,
    AuthorizationResponse,
    BufferSettings,
    ExtAuthz,
    HttpService,
)
from envoy.extensions.filters.http.rbac.v3 import rbac_pb2 as request_rules
from envoy.extensions.filters.http.set_metadata.v3 import set_metadata_pb2 as set_metadata
from envoy.extensions.filters.network.ext_authz.v3 import ext_authz_pb2 as connections
from envoy.extensions.filters.network.rbac.v3 import rbac_pb2 as connection_rules
from envoy.type.matcher.v3.metadata_pb2 import MetadataMatcher
from envoy.type.matcher.v3.string_pb2 import ListStringMatcher, StringMatcher
from envoy.type.matcher.v3.value_pb2 import ValueMatcher
from envoy.type.v3.http_status_pb2 import HttpStatus

from kvstore.extensions.mesh.envoy.matching import text_match
from kvstore.extensions.mesh.envoy.messages import (
    Message,
    boolean,
    duration,
    extension,
    packed,
    struct,
)
from kvstore.extensions.mesh.envoy.names import ClusterName, by_grpc
from kvstore.extensions.mesh.envoy.principals import every, none_of
from kvstore.extensions.mesh.resources.common_types import StringMatch
from kvstore.extensions.mesh.resources.settings import Authorizer, HttpAuthorizer

_PREFIX: Final = "asked_"
_MATCHED_RULE_KEY: Final = f"{_PREFIX}shadow_effective_policy_id"
"""The metadata key under which the RBAC filter records the matching rule."""
_EVALUATED: Final = "kvstore.authorizers"
"""The dynamic metadata namespace that has a key for each provider whose filters have run."""
_HTTP: Final = "envoy.filters.http"
_NETWORK: Final = "envoy.filters.network"
NOT_CHECKED: Final = AccessLogFilter(
    metadata_filter=MetadataFilter(
        matcher=MetadataMatcher(
            filter=f"{_HTTP}.rbac",
            path=[MetadataMatcher.PathSegment(key=_MATCHED_RULE_KEY)],
            value=ValueMatcher(null_match=ValueMatcher.NullMatch()),
        ),
        match_if_key_not_found=boolean(True),
    )
)
"""Matches requests for which no authorizer was called. A recorded rule is a string, so it never
equals null."""


class ExternalCheck(NamedTuple):
    """An authorizer and the rules that select the requests it checks."""

    name: str
    """The provider name that policies use."""
    authorizer: Authorizer
    about: RBAC

    @property
    def cluster(self) -> str:
        """The authorizer's cluster."""
        found = str(ClusterName(self.authorizer.service.name, self.authorizer.port))
        return found if isinstance(self.authorizer, HttpAuthorizer) else by_grpc(found)

    @property
    def shadow_rules(self) -> RBAC:
        """The shadow rules, named `<provider>|<rule>`. Provider names cannot contain `|`."""
        policies = {f"{self.name}|{name}": policy for name, policy in self.about.policies.items()}
        return RBAC(action=RBAC.DENY, policies=policies)

    def matched(self, kind: str) -> MetadataMatcher:
        """Returns a matcher for traffic that matched one of these rules."""
        return MetadataMatcher(
            filter=f"{kind}.rbac",
            path=[MetadataMatcher.PathSegment(key=_MATCHED_RULE_KEY)],
            value=ValueMatcher(string_match=StringMatcher(prefix=f"{self.name}|")),
        )


# ---- requests -----------------------------------------------------------------------------------


def http_authz_filters(checks: Iterable[ExternalCheck]) -> Iterator[Message]:
    """Builds three HTTP filters per external authorization provider.

    The first two record whether a request needs the provider. The third, `ext_authz`, calls it and
    is the only asynchronous one.
    """
    for each in checks:
        record = set_metadata.Metadata(
            metadata_namespace=_EVALUATED, allow_overwrite=True, value=struct({each.name: "yes"})
        )
        yield extension(f"{_HTTP}.set_metadata", set_metadata.Config(metadata=[record]))
        shadow = request_rules.RBAC(
            shadow_rules=each.shadow_rules, shadow_rules_stat_prefix=_PREFIX
        )
        yield extension(f"{_HTTP}.rbac", shadow)
        yield extension(f"{_HTTP}.ext_authz", _ext_authz(each))


def unchecked(checks: Iterable[ExternalCheck]) -> Iterator[tuple[str, Policy]]:
    """Yields named rules that match requests which need a provider whose filters have not run."""
    for each in checks:
        record = MetadataMatcher(
            filter=_EVALUATED,
            path=[MetadataMatcher.PathSegment(key=each.name)],
            value=ValueMatcher(string_match=StringMatcher(exact="yes")),
        )
        skipped = none_of([Principal(sourced_metadata=SourcedMetadata(metadata_matcher=record))])
        for name, policy in each.about.policies.items():
            callers = [every([skipped, caller]) for caller in policy.principals]
            yield f"unchecked-{name}", Policy(permissions=policy.permissions, principals=callers)


def _ext_authz(check: ExternalCheck) -> ExtAuthz:
    found = check.authorizer
    config = ExtAuthz(
        transport_api_version=ApiVersion.V3,
        failure_mode_allow=found.fail_open,
        status_on_error=HttpStatus(code=found.status_on_error),
        clear_route_cache=found.clear_route_cache,
        filter_enabled_metadata=check.matched(_HTTP),
    )
    if body := found.include_request_body_in_check:
        config.with_request_body.CopyFrom(
            BufferSettings(
                max_request_bytes=body.max_request_bytes,
                allow_partial_message=body.allow_partial_message,
                pack_as_bytes=body.pack_as_bytes,
            )
        )
    if isinstance(found, HttpAuthorizer):
        config.http_service.CopyFrom(_by_http(check.cluster, found))
        if sent := found.include_request_headers_in_check:
            config.allowed_headers.CopyFrom(_headers(sent))
    else:
        config.grpc_service.CopyFrom(_by_grpc(check))
    return config


def _by_http(cluster: str, found: HttpAuthorizer) -> HttpService:
    uri = f"http://{found.service.name}:{found.port}"
    added = sorted(found.include_additional_headers_in_check.items())
    return HttpService(
        server_uri=HttpUri(uri=uri, cluster=cluster, timeout=duration(found.timeout_ms)),
        path_prefix=found.path_prefix,
        authorization_request=AuthorizationRequest(
            headers_to_add=[HeaderValue(key=name, value=value) for name, value in added]
        ),
        authorization_response=AuthorizationResponse(
            allowed_upstream_headers=_headers(found.headers_to_upstream_on_allow),
            allowed_client_headers=_headers(found.headers_to_downstream_on_deny),
            allowed_client_headers_on_success=_headers(found.headers_to_downstream_on_allow),
        ),
    )


def _headers(found: Iterable[StringMatch]) -> ListStringMatcher | None:
    patterns = [text_match(each, ignore_case=True) for each in found]
    return ListStringMatcher(patterns=patterns) if patterns else None


def _by_grpc(check: ExternalCheck) -> GrpcService:
    host = check.authorizer.service.name
    return GrpcService(
        envoy_grpc=GrpcService.EnvoyGrpc(cluster_name=check.cluster, authority=host),
        timeout=duration(check.authorizer.timeout_ms),
    )


# ---- connections --------------------------------------------------------------------------------


def network_authz_filters(checks: Iterable[ExternalCheck]) -> Iterator[Filter]:
    """Builds the network filters for these checks on TCP ports. The authorizers must use gRPC."""
    for each in checks:
        prefix = f"{each.name}_"
        shadow = connection_rules.RBAC(
            stat_prefix=prefix, shadow_rules=each.shadow_rules, shadow_rules_stat_prefix=_PREFIX
        )
        ext_authz = connections.ExtAuthz(
            stat_prefix=prefix,
            grpc_service=_by_grpc(each),
            failure_mode_allow=each.authorizer.fail_open,
            transport_api_version=ApiVersion.V3,
            filter_enabled_metadata=each.matched(_NETWORK),
        )
        yield Filter(name=f"{_NETWORK}.rbac", typed_config=packed(shadow))
        yield Filter(name=f"{_NETWORK}.ext_authz", typed_config=packed(ext_authz))
