"""The `snapshot restore-prefix` command."""

from __future__ import annotations

import base64
import json
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

import click

from kvstore.base.extension import declared
from kvstore.base.sanitize import escape_unprintable
from kvstore.cli.backup_files import revision_option
from kvstore.cli.commands.snapshot import SOURCE, snapshot
from kvstore.cli.context import Session, takes_one_argument
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import CleanUpCommand, enumerated, prefix_options, with_options
from kvstore.model.key_copies import PathOption

if TYPE_CHECKING:
    from kvstore.cli.prefix_restore import Difference


_SELECTORS: Final = (
    PathOption("prefix", "TEXT", "Prefix of the keys to restore.", "keys with prefix"),
    *filter(None, (owner.path_option for owner in declared("owned_keys"))),
)


@snapshot.command(
    "restore-prefix",
    cls=CleanUpCommand,
    examples=(
        "kvstore snapshot restore-prefix backup.db --prefix=app/ --dry-run",
        *(
            f"kvstore snapshot restore-prefix backup.db --{it.name}=/config"
            for it in _SELECTORS[1:]
        ),
    ),
)
@with_options(
    click.option(f"--{each.name}", metavar=each.metavar, help=each.help) for each in _SELECTORS
)
@click.option("--dry-run", is_flag=True, help="Show the difference without changing anything.")
@click.option("--show-values", is_flag=True, help="Also print the current and the saved values.")
@click.option("--only-missing", is_flag=True, help="Do not overwrite keys that exist.")
@click.option("--delete-extra", is_flag=True, help="Delete keys that are not in the backup.")
@click.option(
    "--with-leased-keys",
    is_flag=True,
    help="Also restore, overwrite and delete keys that are attached to an existing lease.",
)
@prefix_options("cluster")
@revision_option
@takes_one_argument("BACKUP", "snapshot restore-prefix requires exactly one argument")
@click.pass_obj
def restore_prefix(session: Session, /, location: str, **options: Any) -> None:
    """Restore the keys under one prefix from a backup into the running cluster.

    Creates missing keys and overwrites changed ones, as ordinary writes with new revisions. A key
    that a client changes meanwhile is left alone, and the command then exits with 1. The restore
    is not atomic; if it is interrupted, run it again.

    Sessions, their locks and ephemeral nodes are skipped, and versions and sequence numbers never
    decrease.
    """
    with importing_grpc():
        from kvstore.cli.check_secrets import from_backup
        from kvstore.cli.owned_keys import OwnedKeys
        from kvstore.cli.prefix_restore import Action, PrefixOptions, Selection, apply, compare
    from kvstore.server.backups import read_prefix

    session.reject_formats("fields", "protobuf", "table")
    dry_run, target = options["dry_run"], SOURCE.target(options)
    given = {each: options[each.name.replace("-", "_")] for each in _SELECTORS}
    selected = [(each, path) for each, path in given.items() if path is not None]
    names = [f"--{each.name}" for each in _SELECTORS]
    if len(selected) != 1:
        raise bad_args(
            f"exactly one of {enumerated(names)} is required"
            if names[1:]
            else "--prefix is required"
        )
    selector, path = selected[0]
    if options["prefix"] == "":
        raise bad_args("--prefix is empty; to restore all keys, use `kvstore snapshot restore`")
    if options["only_missing"] and options["delete_extra"]:
        raise bad_args("--only-missing and --delete-extra cannot be set together")
    selection = Selection.of(OwnedKeys.of(session.client, options), selector, path)
    revision, saved, check_key = SOURCE.of(location, options, session.client).read(
        target, lambda file: read_prefix(file, selection.saved_prefixes(), target)
    )
    if not any(map(selection.contains, saved)):
        hint = f". {enumerated(names[1:])} take the names that those APIs use" if names[1:] else ""
        raise CliError(
            f"the backup has no {selector.subject} {path!r} at revision {revision}; check the "
            f"name, or choose an earlier point with {SOURCE.target_options}{hint}"
        )
    saved |= {
        key: from_backup(kv, check_key, session.client)
        for key, kv in saved.items()
        if selection.contains(key)
    }
    kinds = PrefixOptions(*(options[name] for name in PrefixOptions._fields))
    differences = compare(session.client, selection, saved, kinds)
    describe = _json if session.output_format == "json" else _text
    counts: Counter[Action] = Counter()
    try:
        for each in differences if dry_run else apply(session.client, differences):
            counts[each.action] += 1
            click.echo(describe(each, options["show_values"]))
    except BaseException:
        if not dry_run:
            click.echo(
                f"The restore stopped after {counts.total()} of {len(differences)} differences; "
                "correct the cause and run the command again to finish it.",
                err=True,
            )
        raise
    create, update, delete, skip = (
        counts[each] for each in (Action.CREATE, Action.UPDATE, Action.DELETE, Action.SKIP)
    )
    click.echo(
        f"Dry run for revision {revision}: {create} to create, {update} to update, {delete} to "
        f"delete, {skip} to skip"
        if dry_run
        else f"Restored from revision {revision}: {create} created, {update} updated, {delete} "
        f"deleted, {skip} skipped",
        err=session.output_format == "json",
    )
    if failed := counts[Action.FAILED]:
        raise CliError(
            f"cannot restore {failed} of the keys: the conditional write exceeds the cluster's "
            "--max-request-bytes; raise that limit and run the command again"
        )
    if conflicts := counts[Action.CONFLICT]:
        raise CliError(
            f"cannot restore {conflicts} of the keys: a client changed them during the restore; "
            "run the command again to overwrite them"
        )


SOURCE.extend(restore_prefix)


def _text(difference: Difference, with_values: bool) -> str:
    line = f"{difference.action:<8} {_printable(difference.key)}"
    if difference.reason:
        line += f" ({difference.reason})"
    for sign, kv in (("-", difference.live), ("+", difference.saved)):
        if with_values and kv is not None:
            line += f"\n  {sign} {_printable(kv.value)}"
    return line


def _printable(data: bytes) -> str:
    return escape_unprintable(data.decode(errors="surrogateescape"))


def _json(difference: Difference, with_values: bool) -> str:
    """Encodes keys and values in Base64, like the JSON output of `get`."""
    fields = {"action": str(difference.action), "key": base64.b64encode(difference.key).decode()}
    if difference.reason:
        fields["reason"] = difference.reason
    for name, kv in (("current_value", difference.live), ("saved_value", difference.saved)):
        if with_values and kv is not None:
            fields[name] = base64.b64encode(kv.value).decode()
    return json.dumps(fields)
