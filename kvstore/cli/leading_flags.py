"""Lets a command's flags precede the command, as in `--data-dir DIR snapshot restore FILE`.

click parses one level at a time, so each group passes the flags that it does not know on to its
subcommand.
"""

from __future__ import annotations

from typing import Final

import click

_BOOLEANS: Final = ("true", "t", "yes", "y", "on", "1", "false", "f", "no", "n", "off", "0")
_VERSION: Final = "--version"
"""Alone, it prints kvstore's version. With a value, it is a subcommand's flag for a service's."""


def pass_on_flags(ctx: click.Context, args: list[str]) -> list[str]:
    """Moves the flags that a group does not have behind the name of its subcommand.

    Each is joined with its value, so that no word before the subcommand becomes its argument.
    Without a valid subcommand, `args` are returned unchanged, so that click reports the first word
    that it does not know.
    """
    group = ctx.command
    if not isinstance(group, click.Group):
        return args
    options = options_by_name(group, ctx)
    own: list[str] = []
    passed: list[str] = []
    rest = list(args)
    while rest and is_flag(rest[0]) and rest[0] != "--":
        word = rest.pop(0)
        name = word.partition("=")[0] if word.startswith("--") else word[:2]
        may_have_value = word == name and bool(rest)
        if name in options and name != _VERSION:
            has_value = may_have_value and takes_as_value(options[name], rest[0])
            own += [word, rest.pop(0)] if has_value else [word]
        elif may_have_value and _is_value(name, rest[0], group, ctx):
            passed.append(f"{name}={rest.pop(0)}")
        else:
            (own if word in options else passed).append(word)
    command = _find(group, ctx, rest[0]) if passed and rest else None
    if command is None:
        return args
    return [*own, rest[0], *(_complete(each, command, ctx) for each in passed), *rest[1:]]


def _is_value(name: str, word: str, group: click.Group, ctx: click.Context) -> bool:
    """Returns whether the word after a subcommand's flag is its value."""
    if is_flag(word):
        return word[1].isdigit()  # a negative number
    command = _find(group, ctx, word)
    return command is None or not (name == _VERSION or _needs_no_value(name, command))


def _complete(word: str, command: click.Command, ctx: click.Context) -> str:
    """Keeps a flag without a value from taking the command's first argument as one."""
    option = options_by_name(command, ctx).get(word)
    if option is None or option.is_flag:
        return word
    if isinstance(option.flag_value, str):
        return f"{word}={option.flag_value}"
    raise click.BadOptionUsage(word, f"Option {word!r} requires an argument.", ctx)


def options_by_name(command: click.Command, ctx: click.Context) -> dict[str, click.Option]:
    """Returns a command's options under each of their names."""
    options = [each for each in command.get_params(ctx) if isinstance(each, click.Option)]
    return {name: each for each in options for name in (*each.opts, *each.secondary_opts)}


def is_flag(word: str) -> bool:
    return word.startswith("-") and word != "-"


def takes_as_value(option: click.Option, word: str) -> bool:
    """Returns whether the word that follows an option is its value."""
    if option.is_flag:
        return False
    if not isinstance(option.flag_value, str):
        return True
    # The value is optional. In etcdctl, the word after a boolean flag is a command or an argument.
    if option.type is click.BOOL:
        return word.lower() in _BOOLEANS
    return not is_flag(word)


def _find(group: click.Group, ctx: click.Context, word: str) -> click.Command | None:
    """Returns the subcommand that a word names or abbreviates."""
    if is_flag(word):
        return None
    try:
        return group.resolve_command(ctx, [word])[1]
    except click.UsageError:
        return None


def _needs_no_value(name: str, command: click.Command | None) -> bool:
    """Returns whether a command, or one of its subcommands, accepts this flag without a value."""
    if command is None:
        return False
    ctx = click.Context(command)
    if (option := options_by_name(command, ctx).get(name)) is not None:
        return option.is_flag or isinstance(option.flag_value, str)
    return isinstance(command, click.Group) and any(
        _needs_no_value(name, command.get_command(ctx, each)) for each in command.list_commands(ctx)
    )
