"""The `quota` commands, and `usage`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import click

from kvstore.base.parsing.go_values import BadValueError, parse_size
from kvstore.cli.context import Session, as_bytes
from kvstore.cli.exits import bad_args
from kvstore.cli.options import ClientCommand, ClientGroup, Decorator, with_options
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.cli.service_output.columns import Cell
from kvstore.cli.service_output.present import call_registry, print_result
from kvstore.cli.service_output.views import TableView
from kvstore.client import quotas, users
from kvstore.client.quotas import KEY_LIMITS, UNLIMITED, USER_LIMITS, Quota, Usage

_RESOURCES: Final = KEY_LIMITS + USER_LIMITS
_NEARLY_FULL: Final = 0.8
_YELLOW: Final = "33"
_RED: Final = "31"
_USAGE_WAIT_S: Final = 55.0
"""Added to the command timeout, because the member may have to count millions of keys."""


class _Limit(click.ParamType):  # type: ignore[type-arg,unused-ignore]  # generic from click 8.4 on
    """A number or a size, or the word `unlimited`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if value == "unlimited":
            return UNLIMITED
        if self.name == "size":
            try:
                return parse_size(value)
            except BadValueError as error:
                self.fail(f"{error}, or unlimited", param, ctx)
        if not re.fullmatch(r"[0-9]{1,15}", value):
            self.fail(f"{value!r:.100} is not a whole number or unlimited", param, ctx)
        return int(value)


_SIZE: Final = _Limit("size")
_NUMBER: Final = _Limit("n")


def _subject_options(verb: str) -> Decorator:
    """`--user` is the global flag with which every command logs in."""
    return with_options(
        (
            namespace_option(None, f"{verb} this namespace."),
            click.option("--prefix", metavar="KEY", help=f"{verb} the keys with this prefix."),
            click.option("--of-user", metavar="NAME", help=f"{verb} this user."),
            click.option("--role", metavar="NAME", help=f"{verb} this role's users together."),
        )
    )


def _subjects(options: dict[str, Any], *, needs_namespace: bool | None = None) -> dict[str, Any]:
    """Takes the subjects from a command's options, as arguments for the client.

    A namespace from the environment is only a default. It applies if `needs_namespace` and there is
    no prefix, and by default if there is no other subject.
    """
    prefix = options.pop("prefix")
    subjects = {
        "prefix": None if prefix is None else as_bytes(prefix),
        "user": options.pop("of_user"),
        "role": options.pop("role"),
    }
    if needs_namespace is None:
        needs_namespace = all(each is None for each in subjects.values())
    namespace = options.pop("namespace")
    source = click.get_current_context().get_parameter_source("namespace")
    is_typed = source is click.core.ParameterSource.COMMANDLINE
    if namespace and (is_typed or (needs_namespace and prefix is None)):
        subjects["namespace"] = namespace
    return subjects


@contextmanager
def _naming_options() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise bad_args(
            f"{error}; the options are -n, --prefix, --role and --of-user (--user logs in)"
        ) from None


@click.group(
    cls=ClientGroup,
    examples=("kvstore quota set -n payment --bytes 100MiB", "kvstore quota list"),
)
def quota() -> None:
    """Limit what a namespace or prefix stores, and what a user or role uses."""


@quota.command(
    "set",
    examples=(
        "kvstore quota set -n payment --bytes 100MiB --keys 100000 --instances 1000",
        "kvstore quota set --role payment --leases 2000 --watches 5000 --rate 500",
        "kvstore quota set --prefix /jobs/ --keys unlimited",
    ),
)
@_subject_options("Limit")
@click.option("--bytes", type=_SIZE, help="Total size of the keys and values, such as 100MiB.")
@click.option("--keys", type=_NUMBER, help="Number of keys.")
@click.option("--instances", type=_NUMBER, help="Number of service instances.")
@click.option("--leases", type=_NUMBER, help="Number of leases, including those of instances.")
@click.option("--watches", type=_NUMBER, help="Number of watches on each member.")
@click.option("--rate", type=_NUMBER, help="Requests per second on each member.")
@click.pass_obj
def set_(session: Session, /, **options: Any) -> None:
    """Set limits. Those that are not given stay as they are, and `unlimited` removes one.

    --bytes, --keys and --instances apply to the namespace or prefix. --leases, --watches and --rate
    apply to the user or role. Deleting, renewing, deregistering and health updates always work.
    """
    limits = {name: value for name in _RESOURCES if (value := options.pop(name)) is not None}
    subjects = _subjects(options, needs_namespace=any(name in limits for name in KEY_LIMITS))
    with _naming_options():
        call = quotas.set_quota(**subjects, **limits)
    result = call_registry(session, call)
    notes = []
    if any(name in limits for name in USER_LIMITS) and not session.client.call(users.auth_status()):
        notes.append("The limits of users and roles apply only once authentication is enabled.")
    _print_quotas(session, result, *notes)


@quota.command("list", examples=("kvstore quota list",))
@click.pass_obj
def list_(session: Session, /) -> None:
    """List the quotas. `kvstore usage` shows them beside the usage."""
    result = call_registry(session, quotas.quotas())
    _print_quotas(session, result, *(() if result else ("No quotas are set.",)))


@quota.command(examples=("kvstore quota remove -n payment", "kvstore quota remove --role payment"))
@_subject_options("Remove the quota of")
@click.pass_obj
def remove(session: Session, /, **options: Any) -> None:
    """Remove all limits of one namespace, prefix, user or role."""
    with _naming_options():
        call = quotas.remove_quota(**_subjects(options))
    call_registry(session, call)
    print_result(session, {"removed": True}, "Quota removed")


def _print_quotas(session: Session, result: tuple[Quota, ...], *notes: str) -> None:
    rows: list[list[Cell | str]] = [
        [each.kind, each.name, *(_amount(name, each.limits.get(name)) for name in _RESOURCES)]
        for each in result
    ]
    view = TableView(("kind", "name", *_RESOURCES), rows)
    print_result(session, [each._asdict() for each in result], view, *notes)


@click.command(
    cls=ClientCommand,
    examples=("kvstore usage", "kvstore usage -n payment", "kvstore usage --of-user al -w json"),
)
@_subject_options("Show only")
@click.pass_obj
def usage(session: Session, /, **options: Any) -> None:
    """Show what each namespace and user uses, beside its limits.

    A namespace also shows the leases, watches and requests of the users that are granted it for
    writing. The rate is in requests per second. Watches and rates are the sums of all members, and
    their limits apply to each member.
    """
    subjects = _subjects(options, needs_namespace=False)
    result = call_registry(session, quotas.usage(**subjects), wait_s=_USAGE_WAIT_S)
    rows: list[list[Cell | str]] = [
        [each.kind, each.name or "(none)", *(_usage_cell(each, name) for name in _RESOURCES)]
        for each in result
    ]
    notes = [
        f"The keys of {each.kind} {each.name} are still being counted."
        for each in result
        if each.is_counting
    ]
    if result and (missing := result[0].missing_members):
        notes.append(f"The watches and requests of {', '.join(missing)} are missing: no response.")
    view = TableView(("kind", "name", *_RESOURCES), rows)
    print_result(session, [each._asdict() for each in result], view, *notes)


def _usage_cell(row: Usage, resource: str) -> Cell:
    """Returns an amount, followed by its limit and the used part of that, if it has one."""
    text = _amount(resource, row.used.get(resource))
    if resource not in row.limits:
        return Cell(text)
    fraction = row.fraction(resource)
    color = _RED if fraction >= 1 else _YELLOW if fraction >= _NEARLY_FULL else ""
    return Cell(f"{text}/{_amount(resource, row.limits[resource])} ({fraction:.0%})", color)


def _amount(resource: str, value: float | None) -> str:
    if value is None:
        return "-"
    if resource == "bytes":
        return _binary_size(value)
    return f"{value:.1f}" if 0 < value < 10 and resource == "rate" and value % 1 else f"{value:.0f}"


_UNITS: Final[Mapping[str, int]] = {"GiB": 1024**3, "MiB": 1024**2, "KiB": 1024}


def _binary_size(size_bytes: float) -> str:
    for unit, factor in _UNITS.items():
        if size_bytes >= factor:
            return f"{size_bytes / factor:.1f}".removesuffix(".0") + unit
    return f"{size_bytes:.0f}B"
