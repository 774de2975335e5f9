"""The `mesh get`, `mesh lint` and `mesh explain` commands."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

import click

from kvstore import client
from kvstore.agent.addon import combine_options
from kvstore.cli.context import Session
from kvstore.cli.exits import ERROR, INVALID_INPUT, CliError, bad_args
from kvstore.cli.printers import emit
from kvstore.cli.service_output.arguments import namespace_option, service_argument
from kvstore.cli.service_output.present import (
    call_registry,
    print_notes,
    show,
    show_json,
    show_lines,
)
from kvstore.client.mesh import Request
from kvstore.extensions.mesh.cli import views
from kvstore.extensions.mesh.cli.arguments import (
    YamlCommand,
    complete_words,
    files_option,
    parse_names,
    parse_time_s,
    read_files,
)
from kvstore.extensions.mesh.cli.json_output import message_to_dict, resources_json, yaml_text
from kvstore.extensions.mesh.cli.mesh.group import mesh

# ---- request options ----------------------------------------------------------------------------
# The options of `mesh explain` that describe one concrete request.


request_options: Final = combine_options(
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
"""Adds the options, whose values `request_of` reads."""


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
        except ValueError, RecursionError:
            raise bad_args(f"--claim: invalid JSON {value!r:.100} for {name:.100}") from None
    if "iss" not in claims:
        raise bad_args("--claim: the token has no issuer; add --claim iss=ISSUER")
    return claims


# ---- query --------------------------------------------------------------------------------------


@mesh.command(
    cls=YamlCommand,
    examples=(
        "kvstore mesh get",
        "kvstore mesh get vs -n shop",
        "kvstore mesh get vs payment -w yaml    # the manifest as applied",
    ),
)
@namespace_option(None, "Show only this namespace.")
@click.argument("words", nargs=-1, metavar="[KIND [NAME]]", shell_complete=complete_words)
@click.pass_obj
def get(session: Session, /, words: tuple[str, ...], namespace: str | None) -> None:
    """List mesh resources, or show a single one.

    Kinds can be abbreviated: vs, dr, se, pa, ap, ra, gw, svc. With -w yaml or -w json, resources
    are printed as they were applied. Gateway API resources also include a status, which `mesh
    apply` ignores.
    """
    if len(words) > 2 or (len(words) == 2 and "/" in words[0]):
        raise bad_args("too many arguments; specify one resource, such as vs payment or vs/payment")
    is_single = len(words) == 2 or any("/" in word for word in words)
    kind, name, name_namespace = parse_names(words)[0] if is_single else ((*words, "")[0], "", "")
    namespace = name_namespace or namespace or ""
    response = call_registry(
        session, client.mesh.documents(kind, name, namespace=namespace, with_status=True)
    )
    if session.output_format == "json":
        show_json(resources_json(response.documents, single=is_single))
    elif session.output_format == "yaml":
        emit((yaml_text(response.documents),))
    else:
        show(session, views.resource_table(response.documents))
        if is_single:
            print_notes(*views.status_problems(response.documents))
        if not response.documents:
            print_notes("no resources found; create some with `kvstore mesh apply -f FILE`")
    print_notes(
        *(
            f"{views.title(each.name)}: {each.problem}"
            for each in response.documents
            if each.problem
        )
    )


@mesh.command(
    examples=(
        "kvstore mesh lint                       # all applied resources",
        "kvstore mesh lint -f canary.yaml        # a manifest, before applying it",
        "kvstore mesh lint --strict -f policies.yaml    # in CI",
        "kvstore mesh lint -n shop -w json",
    )
)
@files_option("Manifests to check instead of the applied resources.")
@namespace_option(
    None, "Check only this namespace. With -f: namespace for resources that do not specify one."
)
@click.option(
    "--for",
    "targets",
    type=click.Choice(("envoy", "grpc", "python")),
    multiple=True,
    help="Report the settings that this type of client does not support (repeatable).  [default: "
    "the connected types]",
)
@click.option("--strict", is_flag=True, help="Exit with code 1 if there are warnings.")
@click.pass_obj
def lint(
    session: Session,
    /,
    files: tuple[str, ...],
    namespace: str | None,
    targets: tuple[str, ...],
    strict: bool,
) -> None:
    """Check mesh resources for likely misconfiguration, using the current registry.

    Hints point out settings that Envoy, proxyless gRPC or the Python client does not fully support.

    The exit code is 3 if there are errors that would make `apply` fail. Hints never affect the exit
    code.
    """
    contents = read_files(files)
    operation = client.mesh.lint(contents, namespace=namespace or "")
    response = call_registry(session, operation, wait_s=parse_time_s(contents))
    if targets or response.knows_connected:
        client_types = {"", *(targets or response.connected)}
        relevant = [each for each in response.problems if each.target in client_types]
        del response.problems[:]
        response.problems.extend(relevant)
    if session.output_format == "json":
        show_json([message_to_dict(each) for each in response.problems])
    else:
        show_lines(views.problems(response.problems))
    if error_count := sum(not each.is_warning for each in response.problems):
        summary = "1 error" if error_count == 1 else f"{error_count} errors"
        raise CliError(f"validation failed with {summary}", INVALID_INPUT)
    if session.output_format != "json":
        print_notes(*views.lint_summary(response))
    if strict and any(not each.target for each in response.problems):
        raise CliError("warnings found, and --strict is set", ERROR)


@mesh.command(
    examples=(
        "kvstore mesh explain payment",
        "kvstore mesh explain payment --caller order",
        "kvstore mesh explain payment.shop:9090 --caller order.web",
        "kvstore mesh explain payment --caller order -X POST --path /admin -H 'x-user: alice'",
        "kvstore mesh explain gateway:80 --host shop.example.com --claim iss=https://example.com",
    )
)
@namespace_option(help_text="Namespace used to resolve short names.")
@click.option(
    "--caller",
    default="",
    metavar="SERVICE",
    help="Service that sends the requests.  [default: any client]",
)
@request_options
@service_argument()
@click.pass_obj
def explain(session: Session, /, service: str, namespace: str, caller: str, **options: Any) -> None:
    """Explain which policies apply to a service, how requests are routed and why they fail.

    --method and the options after it describe a single request. If any is set, the `request` line
    shows whether the service's security policies allow that request.
    """
    request = request_of(options)
    operation = client.mesh.explain(service, caller, namespace=namespace, request=request)
    response = call_registry(session, operation)
    if session.output_format == "json":
        show_json(message_to_dict(response))
        return
    if session.output_format == "simple":
        show_lines((*views.findings(response), *views.shadowed(response)))
        emit(("",))
    show(session, views.routes(response), views.explanation_notes(response))
