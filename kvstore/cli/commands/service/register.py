"""`service register`: registers an instance once, or for as long as the command runs."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session, read_input
from kvstore.cli.exits import bad_args, termination_interrupts
from kvstore.cli.options import DURATION, CleanUpCommand, with_options
from kvstore.cli.service_output import parse
from kvstore.cli.service_output.arguments import namespace_option, service_argument
from kvstore.cli.service_output.present import (
    call_registry,
    check_format,
    print_notes,
    print_result,
)
from kvstore.cli.service_output.times import whole_seconds
from kvstore.client.registry import operations
from kvstore.client.registry.values import Check, Instance, to_json
from kvstore.model.addresses import is_wildcard
from kvstore.model.fields import FIELDS, Kind

_ONE_SHOT_TTL_S = 86_400
"""Default TTL for an instance that gets no heartbeats: one day."""
_HEARTBEAT_TTL_S = 10
"""Default TTL with --heartbeat or with server-side health checks."""


_OPTIONS: Final[Mapping[Kind, Mapping[str, Any]]] = {
    Kind.STRING_LIST: {"multiple": True},
    Kind.TEXT_MAP: {"multiple": True, "metavar": "KEY=VALUE"},
    Kind.NUMBER: {"type": int},
    Kind.SECONDS: {"type": DURATION},
    Kind.PORTS: {"multiple": True, "metavar": "[NAME=]PORT"},
    Kind.STATUS: {"default": "", "metavar": "STATUS"},
    Kind.CHECKS: {"multiple": True, "metavar": "CHECK"},
}
"""Click option attributes by field kind. Other kinds are parsed as strings."""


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
@with_options(
    click.option(
        f"--{each.flag}", each.name, help=each.help, **_OPTIONS.get(each.kind, {"default": ""})
    )
    for each in FIELDS
    if each.flag
)
@click.option(
    "--json",
    "source",
    metavar="FILE",
    help="Read the instance from a JSON file, or from standard input if FILE is -.",
)
@click.option(
    "--heartbeat", is_flag=True, help="Keep running, send heartbeats, and deregister on exit."
)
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
    """Register a service instance, or update the one with the same ID.

    By default, registers once with a long TTL. With --heartbeat, keeps the instance registered
    until the command is interrupted or terminated. To also start and supervise the application, use
    `kvstore agent run`.

    With --check, members started with --enable-agentless-checks run the health checks. The instance
    then needs no heartbeats and stays registered until it is deregistered.

    JSON with a `revision`, as `get -w json` prints it, is registered only if the instance has not
    been changed or removed since. That does not apply with another --id, which makes a new instance
    from it, or with --heartbeat, which takes the instance over.
    """
    base = Instance(service=service, namespace=namespace)
    if source is not None:
        content = read_input() if source == "-" else Path(source).read_bytes()
        base = parse.from_json(content, service, namespace)
    instance = _split_address(_apply_flags(base, options))
    if base.id and instance.id != base.id:
        instance = parse.with_fields(instance, mod_revision=0)
    if not instance.ports:
        raise bad_args("no port specified; set one with --port, such as --port 8080")
    if not instance.ttl_s:
        ttl_s = _HEARTBEAT_TTL_S if heartbeat or instance.checks else _ONE_SHOT_TTL_S
        instance = parse.with_fields(instance, ttl_s=ttl_s)
    if not instance.address or is_wildcard(instance.address):
        instance = parse.with_fields(instance, address=_detect_local_address(session.endpoints))
    if heartbeat:
        check_format(session)
        _register_with_heartbeats(session, instance)
        return
    result = call_registry(session, operations.register_instance(instance))
    _show(session, result.instance, created=result.created)
    if session.output_format != "json" and not result.instance.checks:
        print_notes(
            f"it will be marked DOWN in {result.instance.ttl_s}s unless it is registered again or "
            f"its lease {result.instance.lease:x} is renewed (`kvstore lease keep-alive`)"
        )


def _register_with_heartbeats(session: Session, instance: Instance) -> None:
    """Keeps the instance registered until SIGINT or SIGTERM."""
    from kvstore.model.checks.addresses import default_instance_id

    # The client's keyword arguments are the field names without the unit suffix.
    fields = {
        each.name.removesuffix("_s"): getattr(instance, each.name) for each in FIELDS if each.flag
    }
    fields["status"] = fields.pop("reported")
    fields["id"] = instance.id or default_instance_id(
        instance.service, instance.address, instance.ports
    )
    with (
        termination_interrupts(),
        session.client.registry.register(
            instance.service,
            namespace=instance.namespace,
            **{name: value for name, value in fields.items() if value is not None},
        ) as registration,
    ):
        try:
            _show(session, registration.instance, created=True)
            if session.output_format != "json":
                print_notes("sending heartbeats; press Ctrl-C to deregister")
            # The client logs errors and recovers when the cluster is available again.
            while True:
                time.sleep(1)  # An unbounded sleep could miss a signal delivered just before it.
        except KeyboardInterrupt:
            superseded = registration.deregister().superseded
            if session.output_format != "json":
                outcome = "now belongs to another process" if superseded else "is deregistered"
                print_notes(f"{instance.service}/{registration.id} {outcome}")


def _split_address(instance: Instance) -> Instance:
    """Moves the port of a `host:port` address into the instance's ports."""
    from kvstore.model.checks.addresses import BadAddressError, split_address

    try:
        address, ports = split_address(instance.address, instance.ports)
    except BadAddressError as error:
        raise bad_args(str(error)) from None
    return parse.with_fields(instance, address=address, ports=ports)


def _detect_local_address(endpoints: tuple[str, ...]) -> str:
    """Returns the local IP address used to reach the first routable endpoint."""
    from kvstore.client.transport.endpoints import outgoing_address, parse_endpoints

    try:
        return outgoing_address(*(each.target for each in parse_endpoints(endpoints)))
    except ValueError as error:
        reason = str(error).removeprefix("cannot detect the local address: ")
        reason = reason.removesuffix("; pass address=")
        raise bad_args(f"cannot detect this host's address; set --address ({reason})") from None


def _apply_flags(instance: Instance, options: dict[str, Any]) -> Instance:
    """Applies the flags to the instance. `options` is keyed by field name."""
    weight = options["weight"]
    if weight is not None and not 0 <= weight < 2**32:
        raise bad_args(f"--weight must be between 0 and 65535, got {weight}")
    options["ports"] = parse.ports(options["ports"])
    options["metadata"] = parse.pairs(options["metadata"])
    options["checks"] = _checks(options["checks"])
    if options["reported"]:
        options["reported"] = parse.parse_status(options["reported"])
    for each in FIELDS:
        if each.kind is Kind.SECONDS and options[each.name] is not None:
            least = 1 if each.name == "ttl_s" else 0
            options[each.name] = whole_seconds(each.flag, options[each.name], minimum=least)
    return parse.with_fields(instance, **options)


def _checks(specs: Sequence[str]) -> tuple[Check, ...]:
    if not specs:
        return ()
    from kvstore.cli.service_output.checks import from_options

    return from_options(specs)


def _show(session: Session, instance: Instance, *, created: bool) -> None:
    outcome = "is registered" if created else "was already registered"
    message = f"{instance.service}/{instance.id} at {instance.target} {outcome}"
    print_result(session, to_json(instance), message)
