"""The `mesh apply`, `mesh diff` and `mesh delete` commands."""

from __future__ import annotations

from typing import Any

import click

from kvstore import client
from kvstore.cli.context import Session
from kvstore.cli.exits import INVALID_INPUT, CliError, bad_args
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.cli.service_output.present import (
    call_registry,
    print_notes,
    print_result,
    show_json,
    show_lines,
)
from kvstore.extensions.mesh.cli import views
from kvstore.extensions.mesh.cli.arguments import (
    complete_words,
    files_option,
    parse_names,
    parse_time_s,
    read_files,
)
from kvstore.extensions.mesh.cli.json_output import message_to_dict
from kvstore.extensions.mesh.cli.mesh.group import mesh
from kvstore.pb import mesh_pb2 as pb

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
@namespace_option(help_text=_NAMESPACE)
@click.option("--dry-run", is_flag=True, help="Show the changes without applying them.")
@click.pass_obj
def apply(session: Session, /, files: tuple[str, ...], namespace: str, dry_run: bool) -> None:
    """Create or update mesh resources from manifests, atomically.

    If any file fails validation, nothing is applied. Valid but suspicious settings produce
    warnings.
    """
    response = _apply_files(session, files, namespace, dry_run=dry_run)
    _print_outcomes(session, message_to_dict(response), response.documents, dry_run=dry_run)
    if session.output_format != "json":
        if not response.documents:
            print_notes("the input contains no mesh resources")
        print_notes(*views.warnings(response.problems))


@mesh.command(examples=("kvstore mesh diff -f canary.yaml", "kvstore mesh diff -f policies/"))
@files_option("Manifests to compare with the cluster.")
@namespace_option(help_text=_NAMESPACE)
@click.pass_obj
def diff(session: Session, /, files: tuple[str, ...], namespace: str) -> None:
    """Show what `apply` would change. Standard output is empty if there are no changes."""
    response = _apply_files(session, files, namespace, dry_run=True)
    differing = [each for each in response.documents if each.outcome != pb.UNCHANGED]
    _print_outcomes(session, [message_to_dict(each) for each in differing], differing, dry_run=True)
    if not differing and session.output_format != "json":
        print_notes("no changes")


def _print_outcomes(session: Session, json_value: Any, resources: Any, *, dry_run: bool) -> None:
    """Prints the outcome for each resource."""
    if session.output_format == "simple":
        show_lines(views.applied(resources, dry_run=dry_run))
    else:
        print_result(session, json_value, views.outcomes(resources))


def _apply_files(session: Session, files: tuple[str, ...], namespace: str, *, dry_run: bool) -> Any:
    if not files:
        raise bad_args("no input files; use -f FILE, -f DIR, or -f - for standard input")
    contents = read_files(files)
    operation = client.mesh.apply(contents, namespace=namespace, dry_run=dry_run)
    response = call_registry(session, operation, wait_s=parse_time_s(contents))
    _check(session, response, "applied")
    return response


def _check(session: Session, response: Any, action: str) -> None:
    """Fails the command with a list of all validation errors, if there are any."""
    if response.accepted:
        return
    if session.output_format == "json":
        show_json(message_to_dict(response))
    errors = [views.format_problem(each) for each in response.problems if not each.is_warning]
    raise CliError(
        "\n  ".join([f"validation failed, nothing was {action}:", *errors]), INVALID_INPUT
    )


@mesh.command(
    examples=(
        "kvstore mesh delete vs payment",
        "kvstore mesh delete vs/payment dr/payment -n shop",
        "kvstore mesh delete -f canary.yaml",
    )
)
@files_option("Manifests whose resources to delete.")
@namespace_option(help_text="Namespace of the resources.")
@click.argument("words", nargs=-1, metavar="[KIND NAME...]", shell_complete=complete_words)
@click.pass_obj
def delete(
    session: Session, /, words: tuple[str, ...], files: tuple[str, ...], namespace: str
) -> None:
    """Delete mesh resources by name or by manifest, atomically."""
    if not words and not files:
        raise bad_args("no resources specified; pass KIND NAME (such as vs payment) or -f FILE")
    names = parse_names(words) if words else []
    contents = read_files(files)
    operation = client.mesh.delete(names, contents, namespace=namespace)
    response = call_registry(session, operation, wait_s=parse_time_s(contents))
    _check(session, response, "deleted")
    if session.output_format == "json":
        show_json(message_to_dict(response))
        return
    show_lines(views.deleted(response))
    print_notes(*views.warnings(response.problems))
