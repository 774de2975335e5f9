"""The `mesh apply`, `mesh diff` and `mesh delete` commands."""

from __future__ import annotations

from typing import Any

import click

from kvstore import client
from kvstore.cli.commands.mesh.group import mesh
from kvstore.cli.context import Session
from kvstore.cli.exits import INVALID_INPUT, CliError, bad_args
from kvstore.cli.mesh import views
from kvstore.cli.mesh.arguments import complete_words, files_option, names_of, read_files, reading_s
from kvstore.cli.mesh.shapes import shape
from kvstore.cli.services.arguments import namespace_option
from kvstore.cli.services.present import ask, remark, show_json, show_lines, tell
from kvstore.pb import mesh_pb2 as pb

__all__ = ("apply", "delete", "diff")

_NAMESPACE = "Namespace for resources that do not specify one."


@mesh.command(
    examples=(
        "kvstore mesh apply -f canary.yaml",
        "kvstore mesh apply -f policies/ -n shop --dry-run",
        "kvstore mesh get vs payment -w yaml | sed 's/timeout: 2s/timeout: 5s/' |",
        "    kvstore mesh apply -f -",
    )
)
@files_option("Manifests to apply.")
@namespace_option(what=_NAMESPACE)
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.pass_obj
def apply(session: Session, /, files: tuple[str, ...], namespace: str, dry_run: bool) -> None:
    """Create or update mesh resources from manifests, atomically.

    If any file fails validation, nothing is applied. Valid but suspicious settings produce
    warnings.
    """
    answer = _applied(session, files, namespace, dry_run=dry_run)
    _tell(session, shape(answer), answer.documents, dry_run=dry_run)
    if session.form != "json":
        if not answer.documents:
            remark("the input contains no mesh resources")
        remark(*views.warnings(answer.problems))


@mesh.command(examples=("kvstore mesh diff -f canary.yaml", "kvstore mesh diff -f policies/"))
@files_option("Manifests to compare with the cluster.")
@namespace_option(what=_NAMESPACE)
@click.pass_obj
def diff(session: Session, /, files: tuple[str, ...], namespace: str) -> None:
    """Show what `apply` would change. Standard output is empty if there are no changes."""
    answer = _applied(session, files, namespace, dry_run=True)
    differing = [each for each in answer.documents if each.outcome != pb.UNCHANGED]
    _tell(session, [shape(each) for each in differing], differing, dry_run=True)
    if not differing and session.form != "json":
        remark("no changes")


def _tell(session: Session, shaped: Any, documents: Any, *, dry_run: bool) -> None:
    """Prints the outcome for each resource."""
    if session.form == "simple":
        show_lines(views.applied(documents, dry_run=dry_run))
    else:
        tell(session, shaped, views.outcomes(documents))


def _applied(session: Session, files: tuple[str, ...], namespace: str, *, dry_run: bool) -> Any:
    if not files:
        raise bad_args("no input files; use -f FILE, -f DIR, or -f - for standard input")
    contents = read_files(files)
    operation = client.mesh.apply(contents, namespace=namespace, dry_run=dry_run)
    answer = ask(session, operation, wait_s=reading_s(contents))
    _check(session, answer, "applied")
    return answer


def _check(session: Session, answer: Any, done: str) -> None:
    """Fails the command with a list of all validation errors, if there are any."""
    if answer.accepted:
        return
    if session.form == "json":
        show_json(shape(answer))
    mistakes = [views.place(each) for each in answer.problems if not each.is_warning]
    raise CliError(
        "\n  ".join([f"validation failed, nothing was {done}:", *mistakes]), INVALID_INPUT
    )


@mesh.command(
    examples=(
        "kvstore mesh delete vs payment",
        "kvstore mesh delete vs/payment dr/payment -n shop",
        "kvstore mesh delete -f canary.yaml",
    )
)
@files_option("Manifests whose resources to delete.")
@namespace_option(what="Namespace of the resources.")
@click.argument("words", nargs=-1, metavar="[KIND NAME...]", shell_complete=complete_words)
@click.pass_obj
def delete(
    session: Session, /, words: tuple[str, ...], files: tuple[str, ...], namespace: str
) -> None:
    """Delete mesh resources by name or by manifest, atomically."""
    if not words and not files:
        raise bad_args("no resources specified; pass KIND NAME (such as vs payment) or -f FILE")
    names = names_of(words) if words else []
    contents = read_files(files)
    operation = client.mesh.delete(names, contents, namespace=namespace)
    answer = ask(session, operation, wait_s=reading_s(contents))
    _check(session, answer, "deleted")
    if session.form == "json":
        show_json(shape(answer))
        return
    show_lines(views.deleted(answer))
    remark(*views.warnings(answer.problems))
