"""`service register`: registers an instance, for a time or for as long as the command runs."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session, read_input
from kvstore.cli.exits import bad_args
from kvstore.cli.options import DURATION, CleanUpCommand
from kvstore.cli.services import parse
from kvstore.cli.services.arguments import namespace_option, service_argument
from kvstore.cli.services.present import ask, check_form, remark, tell
from kvstore.cli.services.times import whole_seconds
from kvstore.cli.signals import termination_interrupts
from kvstore.client.registry import operations
from kvstore.client.registry.values import Check, Instance, to_json
from kvstore.model.addresses import is_wildcard
from kvstore.model.fields import FIELDS, Kind

__all__ = ("register",)

_ONE_SHOT_TTL_S = 86_400
"""How long it lasts without --heartbeat and --ttl, when nobody sends heartbeats: a day."""
_HEARTBEAT_TTL_S = 10
"""The TTL with heartbeats, which we send, or the cluster that checks it."""


_OPTIONS: Final[Mapping[Kind, Mapping[str, Any]]] = {
    Kind.TEXTS: {"multiple": True},
    Kind.TEXT_MAP: {"multiple": True, "metavar": "NAME=TEXT"},
    Kind.NUMBER: {"type": int},
    Kind.SECONDS: {"type": DURATION},
    Kind.PORTS: {"multiple": True, "metavar": "[NAME=]PORT"},
    Kind.STATUS: {"default": "", "metavar": "STATUS"},
    Kind.CHECKS: {"multiple": True, "metavar": "CHECK"},
}
"""How click reads a flag for a field of this kind. The other flags are texts."""


def _field_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds a flag for each field that a registration can set, in the order of the table."""
    for each in reversed(FIELDS):
        if each.flag:
            typed = _OPTIONS.get(each.kind, {"default": ""})
            command = click.option(f"--{each.flag}", each.name, help=each.help, **typed)(command)
    return command


@service.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore service register payment --port 8080 --heartbeat   # until Ctrl-C",
        "kvstore service register payment --port http=8080 --port grpc=9090 --tag blue",
        "kvstore service register db --address db.example.org --port 5432 --ttl 720h",
        "kvstore service register db --address db.example.org --port 5432 --check tcp",
        'echo \'{"port": 8080, "tags": ["blue"]}\' | kvstore service register payment --json -',
    ),
)
@namespace_option()
@_field_options
@click.option("--json", "source", metavar="FILE", help="Read its fields from a file, or - (stdin).")
@click.option("--heartbeat", is_flag=True, help="Stay, send heartbeats, deregister at the end.")
@service_argument()
@click.pass_obj
def register(
    session: Session,
    /,
    service: str,
    namespace: str,
    source: str | None,
    heartbeat: bool,
    **options: Any,
) -> None:
    """Register an instance of a service, or change one (by its id).

    Once, with a long time to live; or with --heartbeat for as long as this command runs: it
    deregisters the instance when it is interrupted or terminated. For a program of your own,
    `kvstore agent run` does more: it starts the program and looks after it.

    With --check members of the cluster look after the instance (those that were started with
    --enable-agentless-checks): it needs no heartbeats and stays until it is deregistered.
    """
    described = Instance(service=service, namespace=namespace)
    if source is not None:
        content = read_input() if source == "-" else Path(source).read_bytes()
        described = parse.from_json(_decoded(content), service, namespace)
    instance = _placed(_with_options(described, options))
    if not instance.ports:
        raise bad_args("the instance has no port; give one with --port 8080")
    if not instance.ttl_s:
        ttl_s = _HEARTBEAT_TTL_S if heartbeat or instance.checks else _ONE_SHOT_TTL_S
        instance = parse.with_fields(instance, ttl_s=ttl_s)
    if not instance.address or is_wildcard(instance.address):
        instance = parse.with_fields(instance, address=_own_address(session.endpoints))
    if heartbeat:
        check_form(session)
        _stay(session, instance)
        return
    result = ask(session, operations.register_instance(instance))
    _show(session, result.instance, created=result.created)
    if session.form != "json" and not result.instance.checks:
        remark(
            f"it is DOWN in {result.instance.ttl_s}s unless it is registered again or its lease"
            f" {result.instance.lease:x} is kept alive (`kvstore lease keep-alive`)"
        )


def _stay(session: Session, instance: Instance) -> None:
    """Keeps the instance registered until we are interrupted or terminated."""
    from kvstore.model.checks.places import id_at

    # The client's method calls the fields so, without their units.
    wanted = {
        each.name.removesuffix("_s"): getattr(instance, each.name) for each in FIELDS if each.flag
    }
    wanted["status"] = wanted.pop("reported")
    wanted["id"] = instance.id or id_at(instance.service, instance.address, instance.ports)
    with (
        termination_interrupts(),
        session.client.registry.register(
            instance.service,
            namespace=instance.namespace,
            **{name: value for name, value in wanted.items() if value is not None},
        ) as registration,
    ):
        try:
            _show(session, registration.instance, created=True)
            if session.form != "json":
                remark("it is kept alive until Ctrl-C, and then deregistered")
            # Problems meanwhile are logged, and end as soon as the cluster is back.
            while True:
                time.sleep(1)  # Not for ever: a signal just before the wait would not end it.
        except KeyboardInterrupt:
            superseded = registration.deregister().superseded
            if session.form != "json":
                outcome = "now belongs to another process" if superseded else "is deregistered"
                remark(f"{instance.service}/{registration.id} {outcome}")


def _placed(instance: Instance) -> Instance:
    """Separates the address from a port that was written behind it."""
    from kvstore.model.checks.places import BadPlace, place

    try:
        address, ports = place(instance.address, instance.ports)
    except BadPlace as error:
        raise bad_args(str(error)) from None
    return parse.with_fields(instance, address=address, ports=ports)


def _own_address(endpoints: tuple[str, ...]) -> str:
    """The address of this machine, as the first endpoint sees it."""
    from kvstore.client.endpoints import outgoing_address, parse_endpoints

    try:
        return outgoing_address(parse_endpoints(endpoints)[0].target)
    except ValueError as error:
        raise bad_args(f"give an --address: {str(error).removeprefix('give address=: ')}") from None


def _decoded(content: bytes) -> str:
    from kvstore.base.documents import BadDocument, decoded

    try:
        return decoded(content)
    except BadDocument as error:
        raise bad_args(f"the JSON of the instance cannot be read: {error}") from None


def _with_options(instance: Instance, options: dict[str, Any]) -> Instance:
    """Adds what the flags say; `options` have the names of the fields."""
    weight = options["weight"]
    if weight is not None and not 0 <= weight < 2**32:
        raise bad_args(f"--weight is {weight}; 0 to 65535 are allowed")
    options["ports"] = parse.ports(options["ports"])
    options["metadata"] = parse.pairs(options["metadata"])
    options["checks"] = _checks(options["checks"])
    if options["reported"]:
        options["reported"] = parse.status_word(options["reported"])
    for each in FIELDS:
        if each.kind is Kind.SECONDS and options[each.name] is not None:
            least = 1 if each.name == "ttl_s" else 0
            options[each.name] = whole_seconds(each.flag, options[each.name], least=least)
    return parse.with_fields(instance, **options)


def _checks(texts: Sequence[str]) -> tuple[Check, ...]:
    if not texts:
        return ()
    from kvstore.cli.services.checks import of_options

    return of_options(texts)


def _show(session: Session, instance: Instance, *, created: bool) -> None:
    word = "is registered" if created else "was registered before"
    said = f"{instance.service}/{instance.id} at {instance.target} {word}"
    tell(session, to_json(instance), said)
