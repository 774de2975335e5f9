"""The `history` command, which lists the versions of a key."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.context import Session, as_bytes, takes_one_argument
from kvstore.cli.exits import KEY_NOT_FOUND, CliError
from kvstore.cli.go_format import message_fields, quoted
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import ClientCommand
from kvstore.cli.printers import Printer, emit

if TYPE_CHECKING:
    from kvstore.cli.key_history import KeyHistory


@click.command(
    cls=ClientCommand,
    examples=(
        "kvstore history greeting",
        "kvstore history greeting --limit=5 -w table",
        "kvstore get greeting --rev=42 --raw   # the value of one version",
    ),
)
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Maximum number of versions to list (0 for no limit).",
)
@click.option(
    "--rev",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Newest revision to include (0 for the latest).",
)
@takes_one_argument("KEY", "history command needs one argument as key", as_bytes)
@click.pass_obj
def history(session: Session, /, key: bytes, limit: int, rev: int) -> None:
    """List the versions and deletions of a key, newest first.

    Compaction discards old versions. A note on standard error states where the history ends.
    """
    with importing_grpc():
        from kvstore.cli.key_history import read_history

    found = read_history(
        session.client,
        key,
        revision=rev,
        limit=limit,
        timeout_s=session.timeout_s or float("inf"),
    )
    if not found.events:
        raise CliError(
            f"key {key.decode(errors='backslashreplace')!r} has no versions; "
            + (
                f"any before revision {found.compact_revision} were compacted, so look in a backup"
                if found.compact_revision
                else "check its name with `kvstore get PREFIX --prefix --keys-only`"
            ),
            KEY_NOT_FOUND,
        )
    _show(session.printer, found)
    click.echo(_ending(found), err=True)


def _ending(found: KeyHistory) -> str:
    if found.more:
        return f"Older versions exist; continue with --rev={found.events[-1].kv.mod_revision - 1}."
    if found.compact_revision:
        return (
            f"The history ends here: compaction has discarded any version that was replaced or "
            f"deleted by revision {found.compact_revision}."
        )
    return "This is the key's complete history."


def _show(printer: Printer, found: KeyHistory) -> None:
    response = _as_watch_response(found)
    if printer.output_format == "simple":
        emit(_lines(printer, found))
    elif printer.output_format in ("fields", "protobuf"):
        printer.show("watch", response)
    else:
        rows = [
            [str(each.kv.mod_revision), "deleted", ""]
            if each.is_delete
            else [str(each.kv.mod_revision), str(each.kv.version), _cell(printer, each.kv.value)]
            for each in found.events
        ]
        document = {
            "header": message_fields(response.header),
            "versions": [
                {**message_fields(message.kv), "deleted": each.is_delete}
                for each, message in zip(found.events, response.events, strict=True)
            ],
            "more": found.more,
            "compact_revision": found.compact_revision,
        }
        printer.show("listing", ((("Revision", "Version", "Value"), rows), document))


def _cell(printer: Printer, value: bytes) -> str:
    return printer.text(value).decode() if printer.hex else quoted(value)


def _lines(printer: Printer, found: KeyHistory) -> Iterator[bytes | str]:
    for each in found.events:
        if each.is_delete:
            yield f"revision {each.kv.mod_revision}, deleted"
        else:
            yield f"revision {each.kv.mod_revision}, version {each.kv.version}"
            yield printer.text(each.kv.value)


def _as_watch_response(found: KeyHistory) -> Any:
    from kvstore.pb import kv_pb2, rpc_pb2

    return rpc_pb2.WatchResponse(
        header=rpc_pb2.ResponseHeader(**asdict(found.header)),
        compact_revision=found.compact_revision,
        events=[
            kv_pb2.Event(
                type=kv_pb2.Event.DELETE if each.is_delete else kv_pb2.Event.PUT,
                kv=kv_pb2.KeyValue(**asdict(each.kv)),
            )
            for each in found.events
        ],
    )
