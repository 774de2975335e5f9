"""A specific request to explain, and a model of how a proxy parses its path and token."""

from __future__ import annotations

import json
import re
from base64 import urlsafe_b64decode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs

from kvstore.extensions.mesh.explain.rules import claim_values
from kvstore.extensions.mesh.policy.path_normalization import PathNormalization
from kvstore.extensions.mesh.resources.access import JwtRule, TokenHeader
from kvstore.model.checks.addresses import is_ip
from kvstore.model.names import ValidationError

_CHARS_MAX: Final = 64 * 1024
"""Maximum combined size of a request's path, headers and claims."""
_CLOCK_SKEW_S: Final = 60
"""Envoy's tolerance for `exp` and `nbf`."""
_PRINCIPAL: Final = re.compile(r"[^/]+/ns/[^/]+/sa/[^/]+")
_ESCAPE: Final = re.compile(r"%([0-9A-Fa-f]{2})")
_DOTS_WITH_PARAMETERS: Final = re.compile(r"(/\.\.?);[^/]*")
_NESTED_ESCAPE: Final = re.compile(r"(?i)%(?![0-9a-f]{2})(?=([0-9a-f]|%3[0-9]|%[46][1-6]){2})")
"""Matches a percent sign that would start an escape once the following ones are decoded."""
_UNRESERVED: Final = re.compile(r"[A-Za-z0-9._~-]")
_BEARER: Final = TokenHeader("authorization", "Bearer ")


@dataclass(frozen=True, slots=True)
class Request:
    """A request as received by a sidecar or gateway. Raises `ValidationError`."""

    method: str = "GET"
    host: str = ""
    path: str = "/"
    """With the query, if any."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """By lowercase name."""
    claims: Mapping[str, Any] | None = None
    """The claims of a token that is assumed to be correctly signed and present wherever the JWT
    rules look."""
    principal: str | None = None
    """The client certificate's principal, or empty for plaintext. None derives it from the
    caller."""
    source_ip: str = ""
    sni: str = ""
    now_s: float = 0.0
    """The Unix time against which tokens expire."""

    def __post_init__(self) -> None:
        size = len(f"{self.method}{self.host}{self.path}{self.headers}{self.claims}{self.sni}")
        if size > _CHARS_MAX:
            raise ValidationError(f"request is too large: {size} characters (maximum {_CHARS_MAX})")
        if not self.path.startswith("/"):
            raise ValidationError(f"invalid path {self.path!r:.100}: must start with a slash")
        if self.principal and not _PRINCIPAL.fullmatch(self.principal):
            raise ValidationError(
                f"invalid principal {self.principal!r:.100}: expected the form "
                "cluster.local/ns/shop/sa/order"
            )
        if self.source_ip and not is_ip(self.source_ip):
            raise ValidationError(
                f"invalid source IP {self.source_ip!r:.100}: expected an address such as 10.1.2.3"
            )


def parse_claims(text: str | bytes) -> dict[str, Any]:
    """Parses the payload of a token. Raises ValidationError."""
    try:
        claims = json.loads(text)
    except ValueError, RecursionError:
        claims = None
    if not isinstance(claims, dict):
        raise ValidationError(f"invalid claims {text!r:.100}: expected a JSON object")
    return claims


def normalized_path(path: str, mode: PathNormalization, *, by_script: bool = False) -> str:
    """Returns the path without its query after Envoy's normalization. `DEFAULT` is `BASE`. Unlike
    Envoy, a gateway's script keeps the parameters of dot segments."""
    if mode is PathNormalization.NONE:
        return path.partition("?")[0]
    decodes = mode is PathNormalization.DECODE_AND_MERGE_SLASHES

    def decoded(escape: re.Match[str]) -> str:
        character = chr(int(escape[1], 16))
        return character if _UNRESERVED.match(character) else escape[0]

    path = _NESTED_ESCAPE.sub("%25", path.partition("?")[0])
    path = re.sub("%5[Cc]", r"\\", re.sub("%2[Ff]", "/", path)) if decodes else path
    path = path if by_script else _DOTS_WITH_PARAMETERS.sub(r"\1", path)
    segments = _ESCAPE.sub(decoded, path).replace("\\", "/").split("/")[1:]
    if segments[-1] in (".", ".."):
        segments.append("")
    resolved: list[str] = []
    for segment in segments:
        if segment == "..":
            del resolved[-1:]
        elif segment != ".":
            resolved.append(segment)
    path = "/" + "/".join(resolved)
    return re.sub("//+", "/", path) if decodes or mode is PathNormalization.MERGE_SLASHES else path


# ---- tokens -------------------------------------------------------------------------------------


class Authentication(NamedTuple):
    """The result of the JWT rules."""

    headers: Mapping[str, str]
    """The headers that authorization policies see afterwards."""
    claims: Mapping[str, Any] = {}
    status: int = 0
    """The HTTP status of the rejection, or 0 if the request is allowed."""
    remark: str = ""


class _Token(NamedTuple):
    claims: Mapping[str, Any] | None
    """None if the token is malformed."""
    header: str = ""
    """The header that carries nothing but this token."""


def authenticate(rules: Iterable[JwtRule], request: Request) -> Authentication:
    """Validates a token except for its signature, because members do not have the issuers' keys."""
    usable = sorted((each for each in rules if each.has_keys), key=lambda it: it.issuer)
    # A client cannot supply the headers that carry claims.
    outputs = {name for rule in usable for name in rule.output_claim_to_headers}
    outputs |= {rule.output_payload_to_header for rule in usable}
    headers = {name: value for name, value in request.headers.items() if name not in outputs}
    is_preflight = request.method == "OPTIONS" and all(
        request.headers.get(each) for each in ("origin", "access-control-request-method")
    )
    result = Authentication(headers)
    if is_preflight and usable:
        return result._replace(remark="tokens are not checked in a CORS preflight request")
    for rule in usable:
        for token in _tokens(rule, request):
            if token.claims is None:
                return result._replace(status=401, remark="the token is malformed")
            issuer = token.claims.get("iss", "")
            if rule.issuer and issuer != rule.issuer:
                if not result.status:
                    remark = f"no RequestAuthentication accepts the issuer {issuer!r:.100} there"
                    result = result._replace(status=401, remark=remark)
            elif rejection := _rejection(rule, token.claims, request.now_s):
                result = Authentication(headers, {}, *rejection)
            else:
                return _accepted(rule, token.claims, headers, token.header)
    if not result.status and (request.claims is not None or _BEARER.name in headers):
        return result._replace(remark="no RequestAuthentication reads the token, so it is ignored")
    return result


def _tokens(rule: JwtRule, request: Request) -> Iterator[_Token]:
    if request.claims is not None:
        yield _Token(request.claims)
        return
    is_default = not (rule.from_headers or rule.from_params or rule.from_cookies)
    for name, prefix in (_BEARER,) if is_default else rule.from_headers:
        value = request.headers.get(name)
        if value is not None and prefix in value:
            yield _Token(_payload(value[value.index(prefix) + len(prefix) :]), name)
    query = parse_qs(request.path.partition("?")[2])
    for name in ("access_token",) if is_default else rule.from_params:
        yield from (_Token(_payload(each)) for each in query.get(name, ())[:1])
    for cookie in request.headers.get("cookie", "").split(";"):
        name, _, value = cookie.strip().partition("=")
        if name in rule.from_cookies:
            yield _Token(_payload(value.strip('"')))


def _payload(token: str) -> Mapping[str, Any] | None:
    parts = token.split(".")
    try:
        return parse_claims(urlsafe_b64decode(parts[1] + "==")) if len(parts) == 3 else None
    except ValueError:
        return None


def _rejection(rule: JwtRule, claims: Mapping[str, Any], now_s: float) -> tuple[int, str] | None:
    expires, starts = claims.get("exp", 0), claims.get("nbf", 0)
    if not isinstance(expires, int | float) or not isinstance(starts, int | float):
        return 401, "the token's exp or nbf is not a number"
    if expires and expires < now_s - _CLOCK_SKEW_S:
        return 401, "the token has expired"
    if starts > now_s + _CLOCK_SKEW_S:
        return 401, "the token is not valid yet"
    if rule.audiences and _audiences(rule.audiences).isdisjoint(
        _audiences(claim_values(claims, ("aud",)))
    ):
        return 403, f"the token's audience is not one of {', '.join(rule.audiences)}"
    return None


def _audiences(names: Sequence[str]) -> set[str]:
    """Normalizes audiences as Envoy does, ignoring the scheme and a trailing slash."""
    return {re.sub(r"^https?://|/$", "", each) for each in names}


def _accepted(
    rule: JwtRule, claims: Mapping[str, Any], headers: dict[str, str], carrier: str
) -> Authentication:
    if not rule.forward_original_token:
        headers.pop(carrier, None)
    for header, path in rule.output_claim_to_headers.items():
        value: Any = claims
        for name in path.split("."):
            value = value.get(name) if isinstance(value, Mapping) else None
        if value is not None:
            headers[header] = value if isinstance(value, str) else json.dumps(value)
    delimited = ("scope", "permission", *rule.space_delimited_claims)
    seen = {
        name: value.split() if name in delimited and isinstance(value, str) else value
        for name, value in claims.items()
    }
    return Authentication(headers, seen, remark="the token's signature is assumed to be valid")
