"""`mesh wait`: waits for a status condition on Gateway API resources."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import click

from kvstore import client
from kvstore.cli.context import Session
from kvstore.cli.exits import ERROR, CliError, bad_args
from kvstore.cli.options import DURATION
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.cli.service_output.columns import Cell
from kvstore.cli.service_output.present import call_registry, check_format, show_json, show_lines
from kvstore.client.mesh import Name
from kvstore.extensions.mesh.cli import views
from kvstore.extensions.mesh.cli.arguments import complete_words, parse_names
from kvstore.extensions.mesh.cli.json_output import resources_json
from kvstore.extensions.mesh.cli.mesh.group import mesh
from kvstore.extensions.mesh.status.summary import CONDITION_TYPES, summarize, unmet

_POLL_S: Final = 0.25
_TYPES_BY_KIND: Final = {
    "GatewayClass": ("Accepted",),
    "KubernetesGateway": CONDITION_TYPES,
    "ListenerSet": ("Accepted", "ResolvedRefs", "Programmed", "Conflicted"),
    **dict.fromkeys(
        ("HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute", "BackendTLSPolicy"),
        ("Accepted", "ResolvedRefs"),
    ),
}


@mesh.command(
    examples=(
        "kvstore mesh wait gtw web --for Programmed",
        "kvstore mesh wait gtw/web httproute/shop --timeout 1m    # until no problems remain",
        "kvstore mesh wait httproute shop --for Accepted=False",
    )
)
@namespace_option(help_text="Namespace of the resources.")
@click.option(
    "--for",
    "conditions",
    multiple=True,
    metavar="TYPE[=STATUS]",
    help="Condition to wait for (repeatable).  [default: no condition reports a problem]",
)
@click.option(
    "--timeout",
    "wait_s",
    type=DURATION,
    default="30s",
    show_default=True,
    metavar="TIME",
    help="Maximum time to wait; 0s checks once.",
)
@click.argument(
    "words", nargs=-1, required=True, metavar="KIND NAME...", shell_complete=complete_words
)
@click.pass_obj
def wait(
    session: Session,
    /,
    words: tuple[str, ...],
    namespace: str,
    conditions: tuple[str, ...],
    wait_s: float,
) -> None:
    """Wait for a status condition on Gateway API resources.

    A route must meet the condition for all of its parents. On timeout, the command lists the unmet
    conditions and exits with code 1.
    """
    check_format(session)
    expected = [_parse(each) for each in conditions]
    names = parse_names(words)
    deadline = time.monotonic() + wait_s
    while True:
        resources = [_get(session, each, namespace) for each in names]
        missing = [
            f"{views.title(it.name)}: {text}" for it in resources for text in _missing(it, expected)
        ]
        if not missing:
            break
        if (remaining_s := deadline - time.monotonic()) <= 0:
            raise CliError("\n  ".join((f"timed out after {wait_s:g}s:", *missing)), ERROR)
        time.sleep(min(_POLL_S, remaining_s))
    if session.output_format == "json":
        show_json(resources_json(resources, single=True))
    else:
        show_lines(Cell(f"{views.title(each.name)} condition met") for each in resources)


def _parse(text: str) -> tuple[str, str]:
    """Parses `Programmed`, `Accepted=False`, or kubectl's `condition=Programmed`."""
    name, _, status = text.lower().removeprefix("condition=").partition("=")
    type_ = next((each for each in CONDITION_TYPES if each.lower() == name), None)
    if type_ is None:
        raise bad_args(f"--for: unknown condition {text[:60]!r}; use {', '.join(CONDITION_TYPES)}")
    if status not in ("", "true", "false", "unknown"):
        raise bad_args(f"--for: invalid status in {text[:60]!r}; use True, False or Unknown")
    return type_, status.capitalize() or "True"


def _get(session: Session, name: Name, namespace: str) -> Any:
    operation = client.mesh.documents(
        name.kind, name.name, namespace=name.namespace or namespace, with_status=True
    )
    resource = call_registry(session, operation).documents[0]
    if resource.name.kind not in _TYPES_BY_KIND:
        raise bad_args(f"{views.title(resource.name)} has no status to wait for")
    return resource


def _missing(resource: Any, expected: Sequence[tuple[str, str]]) -> Iterator[str]:
    """Yields a line for each expectation that the resource does not meet."""
    types = _TYPES_BY_KIND[resource.name.kind]
    for type_, _ in expected:
        if type_ not in types:
            kind = resource.name.kind
            raise bad_args(f"--for: {kind} has no condition {type_}; use {', '.join(types)}")
    if not resource.status:
        yield resource.problem or "its current generation has no status yet"
        return
    status = json.loads(resource.status)
    if not expected:
        yield from summarize(status).problems
    for type_, value in expected:
        yield from unmet(status, type_, value)
