"""The `service deregister`, `service drain` and `service status` commands."""

from __future__ import annotations

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args, explained
from kvstore.cli.options import DURATION
from kvstore.cli.printers import emit
from kvstore.cli.services import hosts, shapes, views
from kvstore.cli.services.arguments import instance_argument, namespace_option, service_argument
from kvstore.cli.services.parse import status_word
from kvstore.cli.services.present import ask, check_form, now_ms, remark, show_json, tell
from kvstore.client.registry import operations
from kvstore.client.registry.answers import DrainResult
from kvstore.client.registry.values import (
    DEFAULT_NAMESPACE,
    Health,
    Instance,
    Selection,
    to_json,
)

__all__ = ("deregister", "drain", "status")

_wait_option = click.option(
    "--wait",
    type=DURATION,
    metavar="TIME",
    help="Maximum time to wait for subscribers to acknowledge the change.",
)
_reason_option = click.option(
    "--reason", default="", help="Reason to send to watchers and record in the history."
)


@service.command(
    examples=(
        "kvstore service deregister payment payment-1",
        "kvstore service deregister payment payment-1 --wait 5s --reason 'host is replaced'",
    )
)
@namespace_option()
@_reason_option
@_wait_option
@service_argument()
@instance_argument()
@click.pass_obj
def deregister(
    session: Session,
    /,
    service: str,
    instance: str,
    namespace: str,
    reason: str,
    wait: float | None,
) -> None:
    """Remove an instance from the registry.

    An instance that is still sending heartbeats will register again. To keep traffic away from a
    running instance, use `drain`.
    """
    result = ask(
        session,
        operations.deregister(service, instance, namespace=namespace, reason=reason, wait=wait),
        wait_s=wait or 0.0,
    )
    if session.form == "json":
        show_json(shapes.deregistered(result))
    if not result.existed:
        raise CliError(
            f"instance {instance} of {service} not found in namespace {namespace}; list instances "
            f"with `kvstore service get {service}`"
        )
    if session.form != "json":
        emit((f"{service}/{instance} is deregistered",))
        remark(*views.acknowledged(result.acknowledged))


@service.command(
    examples=(
        "kvstore service drain payment payment-1 --wait 5s",
        "kvstore service drain payment payment-1 --undo",
        "kvstore service drain payment --all --reason 'moving to eu-2'",
        "kvstore service drain --host 10.0.1.9 --dry-run     # list the instances on a host",
        "kvstore service drain --host 10.0.1.9 --wait 30s    # wait for clients to acknowledge",
    )
)
@namespace_option(None, "Namespace.  [default: `default` with SERVICE, otherwise all]")
@_reason_option
@_wait_option
@click.option("--undo", is_flag=True, help="Stop draining and accept traffic again.")
@click.option("--all", "all_instances", is_flag=True, help="Drain all instances of the service.")
@click.option("--host", help="Drain all instances on the host with this name or IP address.")
@click.option(
    "--dry-run", is_flag=True, help="With --host: list the instances without draining them."
)
@service_argument(required=False)
@instance_argument(required=False)
@click.pass_obj
def drain(
    session: Session,
    /,
    service: str | None,
    instance: str | None,
    namespace: str | None,
    reason: str,
    wait: float | None,
    undo: bool,
    all_instances: bool,
    host: str | None,
    dry_run: bool,
) -> None:
    """Stop routing new requests to an instance until --undo, regardless of heartbeats."""
    if host is not None:
        if service or all_instances:
            raise bad_args(
                "--host covers all services and cannot be combined with SERVICE or --all"
            )
        _drain_host(session, host, namespace, reason, wait, undo=undo, dry_run=dry_run)
        return
    if dry_run:
        raise bad_args("--dry-run requires --host")
    if service is None:
        raise bad_args("nothing to drain; specify a service and instance, or --host")
    if all_instances == (instance is not None):
        raise bad_args(
            "no instance specified; pass an instance ID or --all"
            if instance is None
            else "--all cannot be combined with an instance ID"
        )
    operation = operations.drain(
        service,
        instance or "",
        namespace=namespace or DEFAULT_NAMESPACE,
        reason=reason,
        wait=wait,
        undo=undo,
    )
    result = ask(session, operation, wait_s=wait or 0.0)
    _tell(session, result)


def _tell(session: Session, result: DrainResult, *, of_many: bool = False) -> None:
    view = views.instances(result.instances, now_ms(), of_many=of_many)
    tell(session, shapes.drained(result), view, *views.acknowledged(result.acknowledged))


def _drain_host(
    session: Session,
    host: str,
    namespace: str | None,
    reason: str,
    wait: float | None,
    *,
    undo: bool,
    dry_run: bool,
) -> None:
    check_form(session)
    names = hosts.names_of(host)
    found, hidden = hosts.instances_at(session.client, names, namespace)
    everything, found = found, hosts.concerned(found, undo=undo)
    if hidden:
        remark(f"skipped for lack of read permission: {', '.join(hidden)}")
    if not undo and len(found) < len(everything):
        remark(f"skipped {len(everything) - len(found)} already out of service")
    if not found:
        what = "is drained" if undo else "else is registered" if everything else "is registered"
        raise CliError(f"nothing {what} at {' or '.join(names)}")
    if dry_run:
        view = views.instances(found, now_ms(), of_many=True)
        tell(session, shapes.instances(found), view, "nothing was changed (--dry-run)")
        return
    done, refused = hosts.drain_all(session.client, found, reason=reason, wait=wait, undo=undo)
    if done:
        _tell(session, hosts.together(done), of_many=True)
    for each, error in refused:
        remark(f"cannot change {each.name}: {explained(error)}")
    if refused:
        raise CliError(f"{len(refused)} of {len(found)} instances were not changed")


@service.command(
    examples=(
        "kvstore service status payment payment-1                  # show details",
        "kvstore service status payment payment-1 OUT_OF_SERVICE --reason 'bad disk'",
        "kvstore service status payment payment-1 --release        # clear the override",
    )
)
@namespace_option()
@_reason_option
@click.option("--release", is_flag=True, help="Clear the operator override.")
@click.option(
    "--reported",
    is_flag=True,
    help="Set the instance's self-reported status instead of an override.",
)
@service_argument()
@instance_argument()
@click.argument("new_status", metavar="[STATUS]", required=False)
@click.pass_obj
def status(
    session: Session,
    /,
    service: str,
    instance: str,
    new_status: str | None,
    namespace: str,
    reason: str,
    release: bool,
    reported: bool,
) -> None:
    """Show an instance's details, or override its status.

    An override takes precedence over heartbeats and health checks until it is cleared with
    --release. STATUS is one of STARTING, UP, DEGRADED, DRAINING, OUT_OF_SERVICE, DOWN, UNKNOWN.
    """
    if release and (new_status or reported):
        raise bad_args("--release cannot be combined with STATUS or --reported")
    if reported and not new_status:
        raise bad_args("--reported requires a STATUS")
    if not release and not new_status:
        _show_one(session, _find(session, service, instance, namespace))
        return
    word = None if new_status is None else status_word(new_status)
    operation = operations.set_status(
        service,
        instance,
        reported=word if reported else None,
        override=None if reported else word,
        release=release,
        reason=reason,
        namespace=namespace,
    )
    _show_one(session, ask(session, operation).instance)


def _find(session: Session, service: str, instance: str, namespace: str) -> Instance:
    everyone = Selection(health=Health.ALL)
    result = ask(
        session, operations.get_instances(service, namespace=namespace, selection=everyone)
    )
    for each in result:
        if each.id == instance:
            return each
    raise CliError(f"instance {instance} of {service} not found in namespace {namespace}")


def _show_one(session: Session, instance: Instance) -> None:
    tell(session, to_json(instance), views.details(instance, now_ms()))
