"""The `config` commands."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

import click

from kvstore.base.parsing.strict_yaml import DocumentError, read_limited
from kvstore.cli.context import Session, as_bytes
from kvstore.cli.exits import ERROR, INVALID_INPUT, CliError, as_cli_error, bad_args
from kvstore.cli.options import ClientGroup, explicit_globals, with_options
from kvstore.cli.service_output.columns import Cell
from kvstore.cli.service_output.present import (
    check_format,
    print_notes,
    print_result,
    show_json,
    show_lines,
)
from kvstore.cli.service_output.views import TableView
from kvstore.client import config as operations
from kvstore.client.call import Unary
from kvstore.extensions.config import output
from kvstore.extensions.config.files import directory, formats
from kvstore.extensions.config.limits import FILE_BYTES_MAX
from kvstore.extensions.config.version_json import version_json
from kvstore.model.user_keys import as_directory

_DIFFERENT: Final = 1
_TROUBLE: Final = 2
"""The exit codes of diff(1)."""
_STANDARD_STREAM: Final = "-"

_prefix_argument = click.argument("prefix", type=click.UNPROCESSED)
_format_option = click.option(
    "--format",
    "file_format",
    type=click.Choice(("yaml", "json", "env", "dir")),
    help="File format. By default, it follows from the path, and is YAML for a standard stream.",
)
_input_options = with_options(
    (
        click.option(
            "-f",
            "--file",
            "files",
            required=True,
            multiple=True,
            metavar="FILE|DIR|-",
            help="The keys to write (repeatable). A later file overrides the earlier ones.",
        ),
        _format_option,
        click.option("--prune", is_flag=True, help="Delete the keys that the files lack."),
        click.option(
            "--drop-flags", is_flag=True, help="Ignore the flags of keys in a Consul export."
        ),
    )
)
_change_options = with_options(
    (
        click.option("-m", "--message", default="", help="Reason to record in the history."),
        click.option(
            "--if-unchanged",
            metavar="FINGERPRINT",
            help="Fail unless the keys and the changes are those of the reviewed diff.",
        ),
    )
)


@click.group(
    cls=ClientGroup,
    examples=(
        "kvstore config diff /shop/ -f shop.yaml",
        "kvstore config apply /shop/ -f shop.yaml -m 'Raise the pool size'",
        "kvstore config rollback /shop/",
    ),
)
def config() -> None:
    """Keep the keys of a prefix in files, review changes, and undo them.

    Keys that have a lease, such as locks, and those of kvstore itself are never read or changed.
    """


@config.command(
    examples=("kvstore config export /shop/ > shop.yaml", "kvstore config export /shop/ -o shop/")
)
@_prefix_argument
@click.option(
    "-o", "--output", "target", metavar="FILE|DIR/", help="Write to this file or directory."
)
@_format_option
@click.option("--replace", is_flag=True, help="Replace the files of a directory that has some.")
@click.pass_obj
def export(
    session: Session, /, prefix: str, target: str | None, file_format: str | None, replace: bool
) -> None:
    """Write the keys under PREFIX as YAML, JSON, a .env file or a directory."""
    session.reject_formats("table", "fields", "protobuf")
    if session.output_format == "json":
        if file_format not in (None, "json"):
            raise bad_args(f"-w json conflicts with --format {file_format}")
        file_format = "json"
    target = target or _STANDARD_STREAM
    file_format = _format_of(target, file_format)
    if file_format == "dir" and not replace and directory.has_files(Path(target)):
        raise bad_args(f"{target} is not empty; pass --replace to delete its other files")
    values = _call(session, operations.export(as_bytes(prefix)))
    if file_format == "dir":
        directory.write_directory(values, Path(target))
    elif target == _STANDARD_STREAM:
        click.echo(formats.render(values, file_format), nl=False)
    else:
        Path(target).write_bytes(formats.render(values, file_format))
    if not values:
        print_notes(f"There are no keys under {_with_slash(prefix)}.")


@config.command(examples=("kvstore config diff /shop/ -f shop.yaml --prune",))
@_prefix_argument
@_input_options
@click.pass_obj
def diff(session: Session, /, prefix: str, prune: bool, **inputs: Any) -> None:
    """Show what `apply` would change under PREFIX.

    The exit code is 0 if nothing would change, 1 if something would, and higher after an error.
    """
    try:
        values = _read_files(prefix, **inputs)
        result = _call(session, operations.diff(as_bytes(prefix), values, prune=prune))
    except Exception as failure:
        error = as_cli_error(failure)
        raise CliError(error.message, _TROUBLE if error.code == ERROR else error.code) from failure
    _show_preview(session, result)
    _note_kept(session, result)
    if result.changes:
        raise click.exceptions.Exit(_DIFFERENT)


@config.command(
    examples=(
        "kvstore config apply /shop/ -f shop.yaml -m 'Raise the pool size'",
        "kvstore config apply /shop/ -f shop.yaml --prune --if-unchanged 5d41402abc4b2a76",
        "consul kv export shop/ | kvstore config apply /shop/ -f -",
    )
)
@_prefix_argument
@_input_options
@_change_options
@click.pass_obj
def apply(
    session: Session,
    /,
    prefix: str,
    prune: bool,
    message: str,
    if_unchanged: str | None,
    **inputs: Any,
) -> None:
    """Write the keys of a file under PREFIX, all in one revision."""
    values = _read_files(prefix, **inputs)
    operation = operations.apply(
        as_bytes(prefix), values, prune=prune, if_unchanged=if_unchanged, message=message
    )
    result = _call(session, operation)
    _show_outcome(session, result)
    _note_kept(session, result)


@config.command(
    examples=("kvstore config rollback /shop/", "kvstore config rollback /shop/ 3 --dry-run")
)
@_prefix_argument
@click.argument("version", type=click.IntRange(0, 2**63 - 1), required=False)
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@_change_options
@click.pass_obj
def rollback(session: Session, /, prefix: str, version: int | None, **options: Any) -> None:
    """Undo the latest version of PREFIX, or return its keys to VERSION.

    The rollback is a new version, so a second one undoes it. Keys that no apply has mentioned stay
    as they are.
    """
    result = _call(session, operations.rollback(as_bytes(prefix), version, **options))
    if options["dry_run"]:
        _show_preview(session, result)
    else:
        _show_outcome(session, result)


@config.command(examples=("kvstore config history /shop/", "kvstore config history"))
@click.argument("prefix", type=click.UNPROCESSED, required=False)
@click.pass_obj
def history(session: Session, /, prefix: str | None) -> None:
    """List the versions of PREFIX, or else the latest version of every prefix."""
    if prefix is None:
        latest = _call(session, operations.prefixes())
        rows = [[name, *output.version_row(each)] for name, each in latest.items()]
        table = TableView(("prefix", *output.VERSION_HEADINGS), rows)
        as_json = [
            {"prefix": output.name_json(name), **version_json(each)}
            for name, each in latest.items()
        ]
    else:
        versions = _call(session, operations.history(as_bytes(prefix)))
        table = TableView(output.VERSION_HEADINGS, [output.version_row(each) for each in versions])
        as_json = [version_json(each) for each in versions]
    notes = () if table.rows else ("There is no history; `kvstore config apply` records one.",)
    print_result(session, as_json, table, *notes)


@config.command(examples=("kvstore config show /shop/", "kvstore config show /shop/ 3"))
@_prefix_argument
@click.argument("version", type=click.IntRange(1, 2**63 - 1), required=False)
@click.pass_obj
def show(session: Session, /, prefix: str, version: int | None) -> None:
    """Show what VERSION of PREFIX has changed, by default the latest."""
    record, changes = _call(session, operations.show(as_bytes(prefix), version))
    if session.output_format == "json":
        show_json({"version": version_json(record), "changes": output.changes_json(changes)})
        return
    number, time, revision, author, *_ = output.version_row(record)
    heading = f"Version {number} by {author} at {time} (revision {revision})"
    show_lines(map(Cell, (heading, *("    " + each for each in record.message.splitlines()), "")))
    show_lines(output.change_lines(changes))


@config.command("delete-history", examples=("kvstore config delete-history /shop/",))
@_prefix_argument
@click.pass_obj
def delete_history(session: Session, /, prefix: str) -> None:
    """Delete all versions of PREFIX, but none of its keys. Requires the root role."""
    deleted = _call(session, operations.delete_history(as_bytes(prefix)))
    print_result(session, {"deleted": deleted}, f"Versions deleted: {deleted}")


def _call[T](session: Session, operation: Unary[T]) -> T:
    check_format(session)
    if "command_timeout" in explicit_globals(click.get_current_context()):
        operation = operation._replace(timeout_s=session.timeout_s)
    return session.client.call(operation)


def _with_slash(prefix: str) -> str:
    return as_directory(as_bytes(prefix)).decode(errors="surrogateescape")


def _format_of(path: str, given: str | None) -> str:
    if path == _STANDARD_STREAM:
        if given == "dir":
            raise bad_args("--format dir needs the path of a directory")
        return given or "yaml"
    implied = "dir" if path.endswith("/") else formats.format_of(Path(path))
    if (file_format := given or implied) is None:
        raise bad_args(f"cannot tell the format of {path} by its name; pass --format")
    return file_format


def _read_files(
    prefix: str, files: tuple[str, ...], file_format: str | None, drop_flags: bool
) -> dict[str, bytes]:
    values: dict[str, bytes] = {}
    try:
        for path in files:
            if path != _STANDARD_STREAM:
                Path(path).stat()  # A missing file is not one of an unknown format.
            chosen = _format_of(path, file_format)
            if chosen == "dir":
                values |= directory.read_directory(Path(path))
            else:
                content, source = _content_of(path)
                values |= formats.parse(
                    content, source, chosen, _with_slash(prefix), drop_flags=drop_flags
                )
    except DocumentError as error:
        raise CliError(str(error), INVALID_INPUT) from None
    return values


def _content_of(path: str) -> tuple[bytes, str]:
    """Returns the content of a file, and its name for messages."""
    if path != _STANDARD_STREAM:
        return read_limited(Path(path), FILE_BYTES_MAX), path
    if len(content := sys.stdin.buffer.read(FILE_BYTES_MAX + 1)) > FILE_BYTES_MAX:
        raise DocumentError(f"standard input is larger than {FILE_BYTES_MAX} bytes")
    return content, "standard input"


def _show_preview(session: Session, result: operations.Result) -> None:
    if session.output_format == "json":
        show_json(output.result_json(result))
    elif result.changes:
        show_lines(output.change_lines(result.changes))
        print_notes(
            f"{output.summary(result.changes)}. To make exactly these changes, pass "
            f"--if-unchanged {result.fingerprint}"
        )
    else:
        print_notes("No changes.")


def _show_outcome(session: Session, result: operations.Result) -> None:
    if session.output_format == "json":
        show_json(output.result_json(result))
    elif (version := result.version) is None:
        show_lines([Cell("No changes.")])
    else:
        summary = output.summary(result.changes)
        done = Cell(f"Version {version.number} (revision {version.revision}): {summary}.")
        show_lines([*output.name_lines(result.changes), done])


def _note_kept(session: Session, result: operations.Result) -> None:
    if result.kept and session.output_format != "json":
        print_notes(f"Keys that only the cluster has: {result.kept}. --prune deletes them.")
