"""`mesh get`, `lint`, `explain`: which documents there are, and what they do."""

from __future__ import annotations

from typing import Any

import click

from kvstore import client
from kvstore.cli.commands.mesh.group import mesh
from kvstore.cli.context import Session
from kvstore.cli.exits import ERROR, INVALID_INPUT, CliError, bad_args
from kvstore.cli.mesh import views
from kvstore.cli.mesh.arguments import (
    YamlCommand,
    complete_words,
    files_option,
    names_of,
    read_files,
    reading_s,
)
from kvstore.cli.mesh.request_options import request_of, request_options
from kvstore.cli.mesh.shapes import documents, shape, yaml_text
from kvstore.cli.printers import emit
from kvstore.cli.services.arguments import namespace_option, service_argument
from kvstore.cli.services.present import ask, remark, show, show_json, show_lines

__all__ = ("explain", "get", "lint")


@mesh.command(
    cls=YamlCommand,
    examples=(
        "kvstore mesh get",
        "kvstore mesh get vs -n shop",
        "kvstore mesh get vs payment -w yaml    # as it was applied",
    ),
)
@namespace_option(None, "Only of this namespace.")
@click.argument("words", nargs=-1, metavar="[KIND [NAME]]", shell_complete=complete_words)
@click.pass_obj
def get(session: Session, /, words: tuple[str, ...], namespace: str | None) -> None:
    """Show documents: all, those of a kind, or one.

    Kinds have short names: vs, dr, se, pa, ap, ra, gw, svc. The forms yaml and json are the
    documents as they were applied. Resources of the Gateway API also have a status, which
    `mesh apply` ignores.
    """
    if len(words) > 2 or (len(words) == 2 and "/" in words[0]):
        raise bad_args("one document at a time: vs payment, or vs/payment")
    is_single = len(words) == 2 or any("/" in word for word in words)
    kind, name, inside = names_of(words)[0] if is_single else ((*words, "")[0], "", "")
    namespace = inside or namespace or ""
    answer = ask(session, client.mesh.documents(kind, name, namespace=namespace, with_status=True))
    if session.form == "json":
        show_json(documents(answer.documents, single=is_single))
    elif session.form == "yaml":
        emit((yaml_text(answer.documents),))
    else:
        show(session, views.documents(answer.documents))
        if is_single:
            remark(*views.status_problems(answer.documents))
        if not answer.documents:
            remark("there is none; `kvstore mesh apply -f FILE` brings some")
    remark(
        *(f"{views.title(each.name)}: {each.problem}" for each in answer.documents if each.problem)
    )


@mesh.command(
    examples=(
        "kvstore mesh lint                       # all documents in force",
        "kvstore mesh lint -f canary.yaml        # a file, before it is applied",
        "kvstore mesh lint --strict -f policies.yaml    # guards a repository",
        "kvstore mesh lint -n shop -w json",
    )
)
@files_option("Look at files instead.")
@namespace_option(None, "Only of this namespace; with -f: of documents that name none.")
@click.option(
    "--for",
    "targets",
    type=click.Choice(("envoy", "grpc", "python")),
    multiple=True,
    help="Say which parts these clients leave out (repeat).  [default: clients that are connected]",
)
@click.option("--strict", is_flag=True, help="Fail for warnings, too, with exit code 1.")
@click.pass_obj
def lint(
    session: Session,
    /,
    files: tuple[str, ...],
    namespace: str | None,
    targets: tuple[str, ...],
    strict: bool,
) -> None:
    """Say what is surely not meant, with what the registry has at the moment.

    Hints say which parts count less for some clients: for Envoys, for gRPC programs without a
    proxy, or for the Python client.

    The exit code is 3 if there are mistakes, with which nothing can be applied. Hints never change
    it.
    """
    contents = read_files(files)
    operation = client.mesh.lint(contents, namespace=namespace or "")
    answer = ask(session, operation, wait_s=reading_s(contents))
    if targets or answer.knows_connected:
        wanted = {"", *(targets or answer.connected)}
        kept = [each for each in answer.problems if each.target in wanted]
        del answer.problems[:]
        answer.problems.extend(kept)
    if session.form == "json":
        show_json([shape(each) for each in answer.problems])
    else:
        show_lines(views.problems(answer.problems))
    if mistakes := sum(not each.is_warning for each in answer.problems):
        what = "1 mistake" if mistakes == 1 else f"{mistakes} mistakes"
        raise CliError(f"{what}, with which nothing can be applied", INVALID_INPUT)
    if session.form != "json":
        remark(*views.about_lint(answer))
    if strict and any(not each.target for each in answer.problems):
        raise CliError("there are warnings, and --strict lets none pass", ERROR)


@mesh.command(
    examples=(
        "kvstore mesh explain payment",
        "kvstore mesh explain payment --caller order",
        "kvstore mesh explain payment.shop:9090 --caller order.web",
        "kvstore mesh explain payment --caller order -X POST --path /admin -H 'x-user: alice'",
        "kvstore mesh explain gateway:80 --host shop.example.com --claim iss=https://example.com",
    )
)
@namespace_option(what="Where short names belong.")
@click.option("--caller", default="", metavar="SERVICE", help="Who calls; else any program.")
@request_options
@service_argument()
@click.pass_obj
def explain(session: Session, /, service: str, namespace: str, caller: str, **options: Any) -> None:
    """Say what counts when a service is called, where calls go, and why some fail.

    The options from --method on describe one request. With any of them, the line `request` shows
    whether the security policies of the service allow it.
    """
    request = request_of(options)
    operation = client.mesh.explain(service, caller, namespace=namespace, request=request)
    answer = ask(session, operation)
    if request is not None and not answer.verdicts:
        raise CliError("cannot evaluate the request: the member is too old; upgrade it", ERROR)
    if session.form == "json":
        show_json(shape(answer))
        return
    if session.form == "simple":
        show_lines((*views.findings(answer), *views.hidden(answer)))
        emit(("",))
    show(session, views.ways(answer), views.about_explanation(answer))
