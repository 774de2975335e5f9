"""Arguments, options and shell completion shared by the `mesh` commands."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

from kvstore.cli.context import read_input
from kvstore.cli.exits import INVALID_INPUT, CliError, bad_args
from kvstore.cli.options import ClientCommand, Decorator
from kvstore.cli.service_output.arguments import candidates
from kvstore.client.mesh import KINDS, Name

_READ_BYTES_PER_S: Final = 20_000
"""Conservative YAML parsing rate: a member parses about 100 resources per second, fewer under
load."""
_SUFFIXES: Final = (".yaml", ".yml", ".json")


class YamlCommand(ClientCommand):
    """A command that also supports YAML output."""

    extra_formats = ("yaml",)


def files_option(summary: str) -> Decorator:
    """Returns a decorator that adds the repeatable `-f FILE` option."""
    return click.option(
        "-f",
        "--file",
        "files",
        multiple=True,
        type=click.Path(),
        metavar="FILE|DIR|-",
        help=f"{summary} Accepts a file, a directory, or - for standard input (repeatable).",
    )


def read_files(paths: Sequence[str]) -> dict[str, bytes]:
    """Returns file contents keyed by the name to use in messages."""
    contents: dict[str, bytes] = {}
    for path in paths:
        if path == "-":
            contents["stdin"] = read_input()
            if not contents["stdin"]:  # usually the output of a failed command
                raise CliError("cannot read the manifests: standard input is empty", INVALID_INPUT)
            continue
        source = Path(path)
        files = [source]
        if source.is_dir():
            files = sorted(each for each in source.iterdir() if each.suffix in _SUFFIXES)
            if not files:
                raise bad_args(f"{path} contains no files with the suffixes {', '.join(_SUFFIXES)}")
        for each in files:
            contents[str(each)] = each.read_bytes()
    return contents


def parse_time_s(contents: Mapping[str, bytes]) -> float:
    """Returns the extra time to allow the server for parsing the files."""
    return sum(map(len, contents.values())) / _READ_BYTES_PER_S


def parse_names(words: Sequence[str]) -> list[Name]:
    """Parses resource names: `vs payment cart`, `vs/payment dr/payment` or `VirtualService
    shop/payment`."""
    kind, *names = words
    if "/" in kind:
        return [_with_kind(word) for word in words]
    if not names:
        raise bad_args(f"missing resource name after {kind[:40]}")
    return [_named(kind, name) for name in names]


def _with_kind(word: str) -> Name:
    kind, slash, name = word.partition("/")
    if not slash:
        raise bad_args(f"missing resource kind in {word[:60]!r}; use a form like vs/{word[:60]}")
    return Name(kind, name)


def _named(kind: str, name: str) -> Name:
    namespace, slash, inner = name.partition("/")
    return Name(kind, inner, namespace) if slash else Name(kind, name)


def complete_words(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Completes a resource kind, then the names of resources of that kind."""
    words = ctx.params.get("words") or ()
    if not words:
        return [kind for kind in KINDS.values() if kind.startswith(incomplete)]

    def fetch(client: Any) -> list[str]:
        from kvstore.client import mesh

        response = client.call(
            mesh.documents(words[0], namespace=ctx.params.get("namespace") or "")
        )
        return sorted({each.name.name for each in response.documents})

    return candidates(ctx, fetch, incomplete)
