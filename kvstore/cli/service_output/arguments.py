"""Arguments, options and shell completion shared by the `service` commands."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from kvstore.cli.exits import bad_args
from kvstore.cli.options import Decorator, global_values, with_options
from kvstore.client.registry.instances import Health, Selection
from kvstore.model.fields import DEFAULT_NAMESPACE

_COMPLETION_TIMEOUT_S = 1.0
"""Short, because the user is waiting for tab completion."""
EVERY_NAMESPACE = "*"
NAMESPACE_VARIABLE = "KVSTORE_NAMESPACE"


def namespace_option(
    default: str | None = DEFAULT_NAMESPACE, help_text: str = "Namespace of the service."
) -> Decorator:
    """Returns a decorator that adds `-n`/`--namespace`, which overrides `KVSTORE_NAMESPACE`.

    A default of None is for commands that can cover all namespaces. They receive None if no
    namespace is selected, and "" for `EVERY_NAMESPACE`.
    """
    if default is None:
        help_text += f"  ['{EVERY_NAMESPACE}' selects all namespaces]"
    return click.option(
        "-n",
        "--namespace",
        default=default,
        show_default=default is not None,
        envvar=NAMESPACE_VARIABLE,
        show_envvar=True,
        metavar="NAME",
        help=help_text,
        callback=partial(_read_namespace, default),
        shell_complete=_complete_namespaces,
    )


def _read_namespace(
    default: str | None, ctx: click.Context, param: click.Parameter, value: str | None
) -> str | None:
    if value != EVERY_NAMESPACE:
        return value or default
    if default is not None:
        raise click.BadParameter(f"this command needs one namespace, not '{value}'", ctx, param)
    return ""


def namespace_of_service(namespace: str | None) -> str:
    """Returns the namespace of a named service, for a command that otherwise covers all."""
    if namespace == "":
        raise bad_args(f"SERVICE needs one namespace, not '{EVERY_NAMESPACE}'; select it with -n")
    return namespace or DEFAULT_NAMESPACE


def service_argument(*, required: bool = True) -> Decorator:
    """Returns a decorator that adds the SERVICE argument."""
    return click.argument("service", required=required, shell_complete=_complete_services)


def instance_argument(*, required: bool = True) -> Decorator:
    """Returns a decorator that adds the instance ID argument."""
    return click.argument(
        "instance",
        metavar="ID" if required else "[ID]",
        required=required,
        shell_complete=_complete_ids,
    )


def _filter_options(*, all_suffix: str = "", healthy_suffix: str = "") -> Decorator:
    return with_options(
        (
            click.option(
                "--all",
                "any_status",
                is_flag=True,
                help=f"Select instances with any status{all_suffix}.",
            ),
            click.option(
                "--healthy",
                is_flag=True,
                help=f"Select only routable instances: UP and DEGRADED{healthy_suffix}.",
            ),
            click.option(
                "--prefer-healthy",
                is_flag=True,
                help="Select routable instances, or all instances if none is routable.",
            ),
            click.option(
                "--tag",
                "tags",
                multiple=True,
                help="Select only instances with this tag (repeatable; all tags must match).",
            ),
            click.option(
                "--version",
                "of_version",
                default="",
                help="Select only instances with this version.",
            ),
            click.option("--zone", default="", help="List instances in this zone first."),
            click.option(
                "--only-zone",
                is_flag=True,
                help="With --zone: exclude other zones if that zone has an instance.",
            ),
        )
    )


selection_options = _filter_options(all_suffix=" (default)")
"""Adds the instance filter options for `selection`, defaulting to all instances."""
caller_options = _filter_options(healthy_suffix=" (default)")
"""Adds the instance filter options for `selection`, defaulting to routable instances."""


def selection(options: dict[str, Any], default: Health = Health.ALL) -> Selection:
    """Builds a `Selection` from the options added by `selection_options`."""
    health = {
        Health.ALL: options["any_status"],
        Health.HEALTHY: options["healthy"],
        Health.HEALTHY_OR_ELSE_ALL: options["prefer_healthy"],
    }
    selected = [each for each, is_set in health.items() if is_set]
    if len(selected) > 1:
        raise bad_args("--all, --healthy and --prefer-healthy are mutually exclusive")
    if options["only_zone"] and not options["zone"]:
        raise bad_args("--only-zone requires --zone")
    return Selection(
        health=selected[0] if selected else default,
        tags=tuple(options["tags"]),
        version=options["of_version"],
        prefer_zone=options["zone"],
        only_preferred=options["only_zone"],
    )


# Shell completion. On any error, it offers no candidates and prints nothing.


def _complete_services(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    def fetch(client: Any) -> list[str]:
        namespace = ctx.params.get("namespace") or ""
        results = client.registry.list_services(namespace=namespace, prefix=incomplete)
        return sorted({each.name.service for each in results})

    return candidates(ctx, fetch, incomplete)


def _complete_ids(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    def fetch(client: Any) -> list[str]:
        results = client.registry.get_instances(
            ctx.params["service"],
            namespace=ctx.params.get("namespace") or DEFAULT_NAMESPACE,
            selection=Selection(health=Health.ALL),
        )
        return sorted(each.id for each in results)

    return candidates(ctx, fetch, incomplete)


def _complete_namespaces(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    return candidates(ctx, lambda client: sorted(client.registry.list_namespaces()), incomplete)


def candidates(ctx: click.Context, fetch: Callable[[Any], list[str]], incomplete: str) -> list[str]:
    """Fetches completions from the cluster with `fetch` and returns those that start with
    `incomplete`."""
    from kvstore.cli.context import Session

    try:
        values = {**global_values(ctx), "command_timeout": _COMPLETION_TIMEOUT_S}
        if values["password"] is None and ":" not in (values["user"] or ""):
            values["password"] = ""  # never prompt during completion
        with Session(values) as session:
            return [each for each in fetch(session.client) if each.startswith(incomplete)]
    except Exception:  # the command itself will report the error when it runs
        return []
