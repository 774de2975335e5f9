"""The `put`, `get`, `del` and `compaction` commands."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from typing import Any

import click

from kvstore import client
from kvstore.cli.context import (
    Session,
    as_bytes,
    parse_int,
    parse_lease,
    read_input,
    takes_one_argument,
)
from kvstore.cli.exits import BAD_FEATURE, KEY_NOT_FOUND, CliError, bad_args
from kvstore.cli.options import LONG_DURATION, ClientCommand, TextCommand
from kvstore.cli.printers import emit
from kvstore.client.enums import SortOrder, SortTarget

_ORDERS = {"": "NONE", "ASCEND": "ASCEND", "DESCEND": "DESCEND"}
_TARGETS = {
    "": "KEY",
    "CREATE": "CREATE",
    "KEY": "KEY",
    "MODIFY": "MOD",
    "VALUE": "VALUE",
    "VERSION": "VERSION",
}


def _ttl_s(context: click.Context, option: click.Parameter, text: str | None) -> int | None:
    """Parses a duration, or a number of seconds as `lease grant` takes it."""
    if text is None:
        return None
    seconds = int(text) if text.isdecimal() else LONG_DURATION.convert(text, option, context)
    if not 0 < seconds < 2**63:
        raise click.BadParameter(f"{text!r:.100} is out of range; use a TTL such as 30s or 12h")
    return math.ceil(seconds)


@click.command(
    cls=TextCommand,
    examples=(
        "kvstore put greeting hello",
        "echo hello | kvstore put greeting",
        "kvstore put maintenance on --ttl=15m",
        "kvstore put session/7 alice --lease=694d5765fc71500b",
        "kvstore put -- key -value-with-dash",
    ),
)
@click.option(
    "--lease",
    default="",
    metavar="ID",
    help="ID of the lease to attach to the key, in hexadecimal.",
)
@click.option(
    "--ttl",
    metavar="DURATION",
    callback=_ttl_s,
    help="Delete the key after this time, such as 30s, 12h or 7d, by attaching it to a new lease.",
)
@click.option("--prev-kv", is_flag=True, help="Print the previous key-value pair.")
@click.option("--ignore-value", is_flag=True, help="Keep the key's current value.")
@click.option("--ignore-lease", is_flag=True, help="Keep the key's current lease.")
@click.argument("args", nargs=-1, metavar="KEY [VALUE]", type=click.UNPROCESSED)
@click.pass_obj
def put(session: Session, /, args: tuple[str, ...], ttl: int | None, **options: Any) -> None:
    """Write a key. If VALUE is omitted, it is read from standard input, which must not be empty."""
    if ttl is not None and (options["lease"] or options["ignore_lease"]):
        other = "--lease" if options["lease"] else "--ignore-lease"
        raise bad_args(f"`--ttl` and `{other}` cannot be set at the same time, choose one")
    key, arguments = put_arguments(args, options)
    if "value" not in arguments:
        arguments["value"] = b"" if options["ignore_value"] else _value_from_input()
    if ttl is None:
        response = session.call(client.operations.put(key, **arguments))
    else:
        from kvstore.cli.expiring_put import put_with_ttl

        response = put_with_ttl(session, key, ttl, arguments)
    session.printer.show("put", response)


def _value_from_input() -> bytes:
    """Reads the value. Empty input usually comes from a failed command or an unset variable."""
    if not (value := read_input()):
        raise bad_args(
            "put command needs 1 argument and input from stdin or 2 arguments; standard input is "
            'empty, so pass "" as the second argument to write an empty value'
        )
    return value


def put_arguments(args: tuple[str, ...], options: dict[str, Any]) -> tuple[bytes, dict[str, Any]]:
    """Returns the key and the keyword arguments for a put. `value` is omitted if `args` has
    none."""
    lease = parse_lease(options["lease"], "lease ID") if options["lease"] else 0
    if not 1 <= len(args) <= 2:
        raise bad_args("put command needs 1 argument and input from stdin or 2 arguments")
    arguments: dict[str, Any] = {**options, "lease": lease}
    if arguments.pop("ttl", None) is not None:
        raise bad_args("a transaction cannot grant a lease; use `lease grant` and `--lease`")
    if len(args) == 2:
        if options["ignore_value"]:
            raise bad_args("put command needs only 1 argument when 'ignore-value' is set")
        arguments["value"] = as_bytes(args[1])
    return as_bytes(args[0]), arguments


@click.command(
    cls=ClientCommand,
    examples=(
        "kvstore get greeting",
        "kvstore get tls/cert --raw > cert.der # exactly the value's bytes",
        "kvstore get services/ --prefix --keys-only",
        "kvstore get a m                       # keys from a up to, not including, m",
        "kvstore get greeting --rev=42 -w json # as it was at revision 42",
        "kvstore get '' --prefix --count-only",
    ),
)
@click.option(
    "--prefix", is_flag=True, help="Get all keys with the prefix KEY ('' matches every key)."
)
@click.option(
    "--from-key", is_flag=True, help="Get all keys greater than or equal to KEY, in byte order."
)
@click.option("--rev", default=0, help="Revision to read at (0 for the latest).")
@click.option("--limit", default=0, help="Maximum number of keys to return (0 for no limit).")
@click.option("--order", default="", metavar="ORDER", help="Sort order: ASCEND or DESCEND.")
@click.option(
    "--sort-by",
    default="",
    metavar="FIELD",
    help="Sort field: CREATE, KEY, MODIFY, VALUE or VERSION.",
)
@click.option("--keys-only", is_flag=True, help="Print keys without their values.")
@click.option("--count-only", is_flag=True, help="Print only the number of keys.")
@click.option(
    "--print-value-only", is_flag=True, help="Print only the values (requires -w simple)."
)
@click.option(
    "--raw",
    is_flag=True,
    help="Print exactly the value of one key, without a newline. Exit with code "
    f"{KEY_NOT_FOUND} if the key does not exist.",
)
@click.option(
    "--stream",
    is_flag=True,
    help="Read a range of any size in pages, all at one revision. The timeout applies to each.",
)
@click.option(
    "--consistency",
    default="l",
    show_default=True,
    help="Read consistency: l (linearizable) or s (serializable: served locally, may be stale).",
)
@click.option("--min-create-rev", default=0, help="Minimum create revision of the keys to return.")
@click.option("--max-create-rev", default=0, help="Maximum create revision of the keys to return.")
@click.option(
    "--min-mod-rev", default=0, help="Minimum modification revision of the keys to return."
)
@click.option(
    "--max-mod-rev", default=0, help="Maximum modification revision of the keys to return."
)
@click.argument("args", nargs=-1, metavar="KEY [RANGE_END]", type=click.UNPROCESSED)
@click.pass_obj
def get(
    session: Session, /, args: tuple[str, ...], raw: bool, stream: bool, **options: Any
) -> None:
    """Read a key or a range of keys."""
    if options["print_value_only"] and session.output_format != "simple":
        raise bad_args("print-value-only is only for `--write-out=simple`")
    session.reject_formats("table")
    key, arguments = get_arguments(args, options)
    if raw:
        _print_raw(session, key, arguments)
        return
    responses: Iterable[Any]
    if stream:
        from kvstore.cli.paged_get import merge_pages, read_pages

        pages = read_pages(session, key, arguments)
        responses = pages if session.output_format == "simple" else [merge_pages(pages)]
    else:
        responses = [session.call(client.operations.range(key, **arguments))]
    for each in responses:
        session.printer.show(
            "get", each, count_only=options["count_only"], values_only=options["print_value_only"]
        )


def _print_raw(session: Session, key: bytes, arguments: dict[str, Any]) -> None:
    if any(arguments.get(name) for name in ("prefix", "from_key", "range_end")):
        raise bad_args("`--raw` prints one key; remove `--prefix`, `--from-key` or the range end")
    if arguments["keys_only"] or arguments["count_only"]:
        raise bad_args("`--raw` prints a value; remove `--keys-only` or `--count-only`")
    if session.output_format != "simple" or session.printer.hex:
        raise bad_args("`--raw` prints a value unchanged; remove `--write-out` or `--hex`")
    response = session.call(client.operations.range(key, **arguments))
    if not response.kvs:
        revision = arguments["revision"] or response.header.revision
        raise CliError(
            f"key {key.decode(errors='backslashreplace')!r} not found at revision {revision}; "
            "`kvstore history` shows whether it was deleted",
            KEY_NOT_FOUND,
        )
    if sys.stdout.isatty():  # A value must not be able to send commands to the terminal.
        emit((response.kvs[0].value,))
    else:
        click.echo(response.kvs[0].value, nl=False)


def get_arguments(args: tuple[str, ...], options: dict[str, Any]) -> tuple[bytes, dict[str, Any]]:
    """Returns the key and the keyword arguments for a range request."""
    key, arguments = _key_range(args, "get", options)
    for flag in filter(options.get, ("raw", "stream")):
        raise bad_args(f"`--{flag}` cannot be used in a transaction; remove it")
    if options["consistency"] not in ("l", "s"):
        raise CliError(f'unknown consistency flag "{options["consistency"]}"', BAD_FEATURE)
    if options["print_value_only"] and options["keys_only"]:
        raise bad_args(
            "`--keys-only` and `--print-value-only` cannot be set at the same time, choose one"
        )
    arguments.update(
        revision=options["rev"],
        limit=options["limit"],
        serializable=options["consistency"] == "s",
        keys_only=options["keys_only"],
        count_only=options["count_only"],
        min_create_revision=options["min_create_rev"],
        max_create_revision=options["max_create_rev"],
        min_mod_revision=options["min_mod_rev"],
        max_mod_revision=options["max_mod_rev"],
        **_sorting(options["order"], options["sort_by"]),
    )
    return key, arguments


def _sorting(order: str, sort_by: str) -> dict[str, Any]:
    if order.upper() not in _ORDERS:
        raise CliError(f"bad sort order {order}", BAD_FEATURE)
    if sort_by.upper() not in _TARGETS:
        raise CliError(f"bad sort target {sort_by}", BAD_FEATURE)
    return {
        "sort_order": SortOrder[_ORDERS[order.upper()]],
        "sort_target": SortTarget[_TARGETS[sort_by.upper()]],
    }


@click.command(
    "del",
    cls=TextCommand,
    examples=(
        "kvstore del greeting",
        "kvstore del sessions/ --prefix --prev-kv",
        "kvstore del a m --range               # keys from a up to, not including, m",
    ),
)
@click.option(
    "--prefix", is_flag=True, help="Delete all keys with the prefix KEY ('' matches every key)."
)
@click.option(
    "--from-key", is_flag=True, help="Delete all keys greater than or equal to KEY, in byte order."
)
@click.option(
    "--range",
    "is_range",
    is_flag=True,
    help="Delete the range from KEY to RANGE_END (implied when RANGE_END is present).",
)
@click.option("--prev-kv", is_flag=True, help="Print the deleted key-value pairs.")
@click.argument("args", nargs=-1, metavar="KEY [RANGE_END]", type=click.UNPROCESSED)
@click.pass_obj
def delete(session: Session, /, args: tuple[str, ...], **options: Any) -> None:
    """Delete a key or a range of keys, and print the number deleted."""
    key, arguments = delete_arguments(args, options)
    session.printer.show("del", session.call(client.operations.delete(key, **arguments)))


def delete_arguments(
    args: tuple[str, ...], options: dict[str, Any]
) -> tuple[bytes, dict[str, Any]]:
    """Returns the key and the keyword arguments for a delete request."""
    key, arguments = _key_range(args, "del", options)
    if options["is_range"] and len(args) != 2:
        raise bad_args("`--range` needs two arguments, the first key and the end of the range")
    return key, {**arguments, "prev_kv": options["prev_kv"]}


def _key_range(
    args: tuple[str, ...], command: str, options: dict[str, Any]
) -> tuple[bytes, dict[str, Any]]:
    prefix, from_key = options["prefix"], options["from_key"]
    if not 1 <= len(args) <= 2:
        raise bad_args(
            f"{command} command needs one argument as key and an optional argument as range_end"
        )
    if prefix and from_key:
        raise bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one")
    if len(args) == 2:
        if prefix or from_key:
            raise bad_args(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is "
                "set"
            )
        return as_bytes(args[0]), {"range_end": as_bytes(args[1])}
    return as_bytes(args[0]), {"prefix": prefix, "from_key": from_key}


@click.command(
    cls=ClientCommand,
    examples=("kvstore compaction 1234", "kvstore compaction 1234 --physical"),
)
@click.option(
    "--physical",
    is_flag=True,
    help="Wait until the compacted revisions are physically removed from the database.",
)
@takes_one_argument(
    "REVISION", "compaction command needs 1 argument", lambda text: parse_int(text, "revision")
)
@click.pass_obj
def compaction(session: Session, /, revision: int, physical: bool) -> None:
    """Discard the key-value history before a revision."""
    session.call(client.operations.compact(revision, physical=physical))
    emit((f"compacted revision {revision}",))
