"""`txn`: reads a transaction from standard input in etcdctl's syntax.

value("key") = "expected"    targets: value, version, create, mod, lease
mod("key") > "5"             (short: val, ver, c, m); operators: = != < >
(empty line)
put key "a value"            on success: get, put and del with their options
(empty line)
get key --prefix             on failure
(empty line, or the end of input)
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TextIO

import click

from kvstore import client
from kvstore.base.parsing.go_values import ESCAPE, BadValueError, unescape
from kvstore.cli.context import Session, takes_arguments, text_input
from kvstore.cli.exits import INVALID_INPUT, CliError
from kvstore.cli.options import TextCommand
from kvstore.client.txn import (
    Compare,
    CreateRevision,
    Delete,
    Get,
    LeaseOf,
    ModRevision,
    Op,
    Put,
    Value,
    Version,
)


@click.command(
    cls=TextCommand,
    examples=(
        "kvstore txn -i",
        "kvstore txn <<'END'",
        '  mod("config") = "7"',
        "",
        '  put config "new value"',
        "",
        "  get config",
        "  END",
    ),
)
@click.option("-i", "--interactive", is_flag=True, help="Prompt for each section.")
@takes_arguments(" ", "txn command does not accept argument", at_most=0)
@click.pass_obj
def txn(session: Session, /, interactive: bool) -> None:
    """Run several operations atomically, depending on a set of comparisons.

    Reads three sections from standard input, separated by empty lines: the comparisons, the
    requests to run if all of them are true, and the requests to run otherwise. A comparison looks
    like value("key") = "text" or version("key") > "0". The other targets are create, mod and lease,
    and the operators are =, !=, < and >. A request is get, put or del with its options.
    """
    request, stream = client.Txn(), text_input()
    lines = _lines(stream)
    request.when(*map(parse_compare, _section(lines, "compares:", interactive)))
    request.then(
        *map(parse_operation, _section(lines, "success requests (get, put, del):", interactive))
    )
    request.otherwise(
        *map(parse_operation, _section(lines, "failure requests (get, put, del):", interactive))
    )
    session.printer.show("txn", session.call(request.build()))


def _lines(stream: TextIO) -> Iterator[str]:
    """Yields the input's lines. Empty input usually comes from a failed command."""
    if not (first := stream.readline()):
        raise _invalid_input("cannot read the transaction: standard input is empty")
    yield first
    yield from iter(stream.readline, "")


def _section(lines: Iterator[str], prompt: str, interactive: bool) -> Iterator[str]:
    """Yields lines until an empty line or the end of input."""
    if interactive:
        click.echo(prompt)
    while line := next(lines, "").strip():
        yield line


_TARGETS: dict[str, type[Any]] = {
    "ver": Version,
    "version": Version,
    "c": CreateRevision,
    "create": CreateRevision,
    "m": ModRevision,
    "mod": ModRevision,
    "val": Value,
    "value": Value,
    "lease": LeaseOf,
}
_NAMES = "value, version, create, mod or lease"
_QUOTED = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
_COMPARE = re.compile(
    rf"\s*(?P<target>\w+)\s*\(\s*(?P<key>{_QUOTED})\s*\)\s*(?P<sign>\S+?)\s*(?P<value>{_QUOTED})\s*"
)
_WORD = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|[^'"\s]\S*""")


def _invalid_input(message: str) -> CliError:
    return CliError(message, INVALID_INPUT)


def unquoted(text: str) -> bytes:
    """Decodes a Go string literal. Raises CliError for an invalid escape sequence."""
    body = text[1:-1].encode("utf-8", "surrogateescape")
    try:
        return body if text.startswith("`") else re.sub(ESCAPE.encode(), unescape, body)
    except BadValueError as error:
        raise _invalid_input(f"{text}: {error}") from None


def parse_compare(line: str) -> Compare:
    """Parses a comparison. Raises CliError if it is malformed."""
    match = _COMPARE.fullmatch(line)
    if match is None:
        raise _invalid_input(f'malformed comparison: {line}; expected a form like mod("key") > "0"')
    subject = _TARGETS.get(match["target"])
    if subject is None:
        raise _invalid_input(
            f"malformed comparison: {line} (unknown target {match['target']}; use {_NAMES})"
        )
    operand: Any = unquoted(match["value"])
    if subject is not Value:
        try:
            operand = int(operand)
        except ValueError:
            raise _invalid_input(
                f"malformed comparison: {line} ({match['value']} is not a number)"
            ) from None
        if not -(2**63) <= operand < 2**63:
            raise _invalid_input(f"malformed comparison: {line} (the number exceeds 64 bits)")
    left = subject(unquoted(match["key"]))
    tests: dict[str, Callable[[], Compare]] = {
        "=": lambda: left == operand,
        "!=": lambda: left != operand,
        ">": lambda: left > operand,
        "<": lambda: left < operand,
    }
    if match["sign"] not in tests:
        raise _invalid_input(
            f"malformed comparison: {line} (operator {match['sign']}; use =, !=, < or >)"
        )
    return tests[match["sign"]]()


def split_words(line: str) -> list[str]:
    """Splits a line into words. Double quotes enclose a Go string; single quotes enclose literal
    text."""
    words = []
    for word in _WORD.findall(line):
        if word[0] == '"':
            word = unquoted(word).decode("utf-8", "surrogateescape")
        elif word[0] == "'":
            word = word[1:-1]
        words.append(word)
    return words


def parse_operation(line: str) -> Op:
    """Parses a `get`, `put` or `del` request with its options."""
    from kvstore.cli.commands import keys

    words = split_words(line)
    if not words or words[0] not in ("get", "put", "del"):
        raise _invalid_input(f"invalid txn request: {line}; expected get, put or del")
    try:
        if words[0] == "get":
            key, options = keys.get_arguments(*_parsed(keys.get, words[1:]))
            return Get(key, **options)
        if words[0] == "del":
            key, options = keys.delete_arguments(*_parsed(keys.delete, words[1:]))
            return Delete(key, **options)
        key, options = keys.put_arguments(*_parsed(keys.put, words[1:]))
        if "value" not in options and not options["ignore_value"]:
            raise _invalid_input("put needs a value")
        return Put(key, **options)
    except click.UsageError as error:
        raise _invalid_input(f"invalid txn request: {line} ({error.format_message()})") from None
    except CliError as error:
        raise _invalid_input(f"invalid txn request: {line} ({error.message})") from None
    except ValueError as error:
        # protobuf raises this for a number that overflows its field.
        raise _invalid_input(f"invalid txn request: {line} ({error})") from None


def _parsed(command: click.Command, words: Iterable[str]) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Parses `words` with the given command's own arguments and options."""
    reader = click.Command(
        command.name,
        params=[each for each in command.params if each.expose_value],
        add_help_option=False,
    )
    options = reader.make_context(command.name, list(words)).params
    return options.pop("args"), options
