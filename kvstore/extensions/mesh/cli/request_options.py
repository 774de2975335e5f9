"""The options of `mesh explain` that describe one concrete request."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeVar

import click

from kvstore.cli.exits import bad_args
from kvstore.client.mesh import Request

CommandT = TypeVar("CommandT", bound=Callable[..., Any])

_OPTIONS: Final = (
    click.option("--method", "-X", metavar="METHOD", help="Request method.  [default: GET]"),
    click.option("--path", metavar="PATH", help="Request path, with any query.  [default: /]"),
    click.option("--host", metavar="HOST", help="Host header.  [default: SERVICE]"),
    click.option(
        "--header",
        "-H",
        "headers",
        multiple=True,
        metavar="'NAME: VALUE'",
        help="Request header (repeatable).",
    ),
    click.option(
        "--claim",
        "claims",
        multiple=True,
        metavar="NAME=VALUE",
        help="Claim of a validly signed JWT (repeatable). Write lists and objects as JSON.",
    ),
    click.option("--source-ip", metavar="IP", help="Source IP address of the connection."),
    click.option("--sni", metavar="NAME", help="Server name in the TLS handshake."),
    click.option(
        "--principal",
        metavar="IDENTITY",
        help="Identity in the client certificate, such as cluster.local/ns/shop/sa/order.",
    ),
    click.option("--plaintext", is_flag=True, help="Connect without a client certificate."),
)


def request_options(command: CommandT) -> CommandT:
    """Adds the options, whose values `request_of` reads."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def request_of(options: Mapping[str, Any]) -> Request | None:
    """Returns the request that the options describe, or None if none of them is set."""
    if not any(options.values()):
        return None
    if options["plaintext"] and options["principal"]:
        raise bad_args("--plaintext and --principal are mutually exclusive")
    return Request(
        method=options["method"] or "GET",
        path=options["path"] or "/",
        host=options["host"] or "",
        headers=_headers(options["headers"]),
        claims=_claims(options["claims"]) if options["claims"] else None,
        principal="" if options["plaintext"] else options["principal"] or None,
        source_ip=options["source_ip"] or "",
        sni=options["sni"] or "",
    )


def _headers(lines: Iterable[str]) -> dict[str, str]:
    """Joins the values of a repeated header, as proxies do."""
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = (each.strip() for each in line.partition(":"))
        if not (name and colon):
            raise bad_args(f"--header: invalid header {line!r:.100}; write 'NAME: VALUE'")
        name = name.lower()
        separator = "; " if name == "cookie" else ","
        headers[name] = f"{headers[name]}{separator}{value}" if name in headers else value
    return headers


def _claims(pairs: Iterable[str]) -> dict[str, Any]:
    claims: dict[str, Any] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not (name and equals):
            raise bad_args(f"--claim: invalid claim {pair!r:.100}; write NAME=VALUE")
        if name in claims:
            raise bad_args(f'--claim: {name:.100} is given twice; write a list as ["a", "b"]')
        is_json = value.startswith(("[", "{")) or name in ("exp", "nbf", "iat")
        try:
            claims[name] = json.loads(value) if is_json else value
        except (ValueError, RecursionError):
            raise bad_args(f"--claim: invalid JSON {value!r:.100} for {name:.100}") from None
    if "iss" not in claims:
        raise bad_args("--claim: the token has no issuer; add --claim iss=ISSUER")
    return claims
