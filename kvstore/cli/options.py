"""The global flags of client commands, and click classes that read a command line like etcdctl.

A global flag may be in front of the subcommand or behind it. Flags that are switches also accept
`=true` and `=false`, and `-w=json` is read like `-wjson`, because users of etcdctl write them so.
"""

from __future__ import annotations

import difflib
import signal
import threading
from collections.abc import Iterable, Sequence
from typing import Any

import click

from kvstore.base.values import BadValueError, parse_duration
from kvstore.cli.abbreviations import expand
from kvstore.cli.exits import BAD_ARGS, guarded

__all__ = (
    "CleanUpCommand",
    "ClientCommand",
    "ClientGroup",
    "DURATION",
    "GLOBAL_OPTIONS",
    "GlobalOption",
    "ServiceCommand",
    "ServiceGroup",
    "TextCommand",
    "TextGroup",
    "chosen_globals",
    "global_values",
    "no_such_command",
    "told",
    "typed_globals",
)

_SIMILAR = 0.75
"""Below this, short words look alike by chance, such as auth and watch."""


def told(error: click.UsageError, exit_code: int) -> click.UsageError:
    """Adds the exit code to an error, unless it has one. For an unknown option, it also
    adds a suggestion."""
    if "exit_code" in vars(error):
        return error
    if isinstance(error, click.NoSuchOption) and error.ctx is not None:
        params = error.ctx.command.get_params(error.ctx)
        names = [name for each in params for name in each.opts if name.startswith("--")]
        name = error.option_name
        error = click.UsageError(f"No such option {name!r}.{_suggestion(name, names)}", error.ctx)
    error.exit_code = exit_code  # type: ignore[misc]  # a class variable without need
    return error


def no_such_command(name: str, known: Iterable[str], ctx: click.Context) -> click.UsageError:
    """The error for a command that does not exist."""
    return click.UsageError(f"No such command {name!r}.{_suggestion(name, known)}", ctx)


def _suggestion(name: str, known: Iterable[str]) -> str:
    # The dashes are left out, because all options have them.
    word, by_word = name.lstrip("-"), {each.lstrip("-"): each for each in known}
    close = (
        [each for each in by_word if sorted(each) == sorted(word)]  # `gte`
        or difflib.get_close_matches(word, by_word, 1, _SIMILAR)
        or [each for each in by_word if len(each) >= 3 and word.startswith(each)]  # `delete`
    )
    return f" Did you mean {by_word[close[0]]!r}?" if close else ""


_META = "kvstore.cli.globals"
_GLOBAL_SECTION = "Global options"
_SENTENCE_MAX = 200


class _Duration(click.ParamType):  # type: ignore[type-arg,unused-ignore]  # generic from click 8.4 on
    """Reads Go's durations: 5s, 1m30s, 300ms."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        try:
            if value.startswith(("+", "-")):
                raise BadValueError("a sign")
            return parse_duration(value)
        except BadValueError:
            self.fail(f"{value!r:.100} is not a duration like 5s, 300ms or 1m30s", param, ctx)


DURATION = _Duration()


class GlobalOption(click.Option):
    """An option whose value is kept for the session, wherever on the line it is."""

    def __init__(self, *declarations: str, **attributes: Any) -> None:
        super().__init__(declarations, expose_value=False, callback=_remember, **attributes)


def _remember(ctx: click.Context, option: click.Parameter, value: Any) -> None:
    values: dict[str, Any] = ctx.meta.setdefault(_META, {})
    assert option.name is not None
    if _is_typed(ctx, option.name):
        values[option.name] = value
        ctx.meta.setdefault(_META + ".typed", set()).add(option.name)
    elif option.name not in values:
        values[option.name] = value
        if ctx.get_parameter_source(option.name) is click.core.ParameterSource.ENVIRONMENT:
            ctx.meta.setdefault(_META + ".set", set()).add(option.name)


def _is_typed(ctx: click.Context, name: str) -> bool:
    return ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE


def global_values(ctx: click.Context) -> dict[str, Any]:
    """The values of the global flags, by name."""
    values: dict[str, Any] = ctx.meta.get(_META, {})
    return values


def typed_globals(ctx: click.Context) -> set[str]:
    """The names of the global flags that are on the command line."""
    typed: set[str] = ctx.meta.get(_META + ".typed", set())
    return typed


def chosen_globals(ctx: click.Context) -> set[str]:
    """The names of the global flags that are on the command line or in a variable."""
    in_variables: set[str] = ctx.meta.get(_META + ".set", set())
    return typed_globals(ctx) | in_variables


def _option(flag: str, help: str, **attributes: Any) -> GlobalOption:
    name = flag.lstrip("-").replace("-", "_").upper()
    declarations = attributes.pop("short", ()), flag
    names = (*declarations[0], declarations[1])
    # Our variable comes first. etcdctl's is also read, so that its settings work for us, too.
    variables = [f"KVSTORE_{name}", f"ETCDCTL_{name}"]
    return GlobalOption(*names, help=help, envvar=variables, **attributes)


GLOBAL_OPTIONS: tuple[GlobalOption, ...] = (
    _option(
        "--endpoints",
        "Members to talk to, separated by commas.",
        default="127.0.0.1:2379",
        show_default=True,
    ),
    _option(
        "--write-out",
        "Form of the output: simple, json, table, fields or protobuf.",
        short=("-w",),
        default="simple",
        show_default=True,
        metavar="FORM",
    ),
    _option(
        "--hex",
        "Print keys and values as hexadecimal escapes, and ids in JSON as hexadecimal texts.",
        is_flag=True,
    ),
    _option(
        "--command-timeout",
        "How long a command may take.",
        type=DURATION,
        default="5s",
        show_default=True,
    ),
    _option(
        "--dial-timeout",
        "How long an attempt to connect may take.",
        type=DURATION,
        default="2s",
        show_default=True,
    ),
    _option(
        "--keepalive-time",
        "Pause between pings on a connection with calls under way.",
        type=DURATION,
        default="10s",
        show_default=True,
    ),
    _option(
        "--keepalive-timeout",
        "How long a ping may go unanswered.",
        type=DURATION,
        default="6s",
        show_default=True,
    ),
    _option("--cacert", "PEM file of the authorities that vouch for the servers.", metavar="FILE"),
    _option("--cert", "PEM file of our certificate.", metavar="FILE"),
    _option("--key", "PEM file of our certificate's key.", metavar="FILE"),
    _option(
        "--insecure-transport",
        "Talk without TLS where an endpoint does not say https:// (true by default).",
        type=click.BOOL,
        default=True,
        is_flag=False,
        flag_value="true",
        metavar="BOOL",
    ),
    _option(
        "--insecure-skip-tls-verify",
        "Believe every server. Only for trials: whoever is on the way can read and change all.",
        is_flag=True,
    ),
    _option("--user", "NAME[:PASSWORD]; asks for the password if none is given.", metavar="USER"),
    _option("--password", "Password of --user.", metavar="TEXT"),
    _option("--token", "A token instead of a user, as `user token create` makes them."),
    _option("--auth-jwt-token", "The same, by etcdctl's name.", metavar="TOKEN"),
    _option("--debug", "Show what goes on underneath, and tracebacks.", is_flag=True),
)
"""The global flags of etcdctl."""


class _GoFlags(click.Command):
    """Reads the command line like Go's pflag."""

    examples: tuple[str, ...] = ()

    def __init__(
        self,
        *arguments: Any,
        examples: Sequence[str] = (),
        usage_exit_code: int = BAD_ARGS,
        **attributes: Any,
    ) -> None:
        super().__init__(*arguments, **attributes)
        self.examples = tuple(examples)
        self.usage_exit_code = usage_exit_code
        # If a flag means something else in this command, the global one must be in front of the
        # command, such as `--key` of a client.
        own = {name for each in self.params for name in each.opts}
        self.params += [each for each in GLOBAL_OPTIONS if own.isdisjoint(each.opts)]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, self._normalised(args))
        except click.UsageError as error:
            raise told(error, self.usage_exit_code) from None

    def _normalised(self, args: list[str]) -> list[str]:
        switches = {
            name: option.secondary_opts
            for option in self.params
            if isinstance(option, click.Option) and option.is_flag
            for name in option.opts
        }
        found: list[str] = []
        for position, arg in enumerate(args):
            if arg == "--":
                return found + args[position:]
            name, mark, value = arg.partition("=")
            if mark and name in switches and value.lower() in ("true", "1", "t"):
                found.append(name)
            elif mark and name in switches and value.lower() in ("false", "0", "f"):
                found += switches[name][:1]
            elif arg.startswith("-w="):
                found.append("-w" + arg[3:])
            else:
                found.append(arg)
        return found

    def get_short_help_str(self, limit: int = 0) -> str:
        """The first sentence, in full. The list of commands breaks lines where
        click would cut them."""
        return super().get_short_help_str(max(limit, _SENTENCE_MAX))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the command's own options first, and then the global ones."""
        own: list[tuple[str, str]] = []
        shared: list[tuple[str, str]] = []
        for option in self.get_params(ctx):
            record = option.get_help_record(ctx) if isinstance(option, click.Option) else None
            if record is not None:
                (shared if isinstance(option, GlobalOption) else own).append(record)
        for title, rows in (("Options", own), (_GLOBAL_SECTION, shared)):
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self.examples:
            with formatter.section("Examples"):
                for line in self.examples:
                    formatter.write(f"  {line}\n")


class ClientCommand(_GoFlags):
    """A command that talks to a cluster. Its function gets the Session (`pass_obj`)."""

    cleans_up = False
    """Whether Ctrl-C raises KeyboardInterrupt. Otherwise it ends the process, as in etcdctl."""
    more_forms: tuple[str, ...] = ()
    """Forms of output that this command has beside the common ones."""
    missing_forms: tuple[str, ...] = ()
    """Common forms that it does not have. They are refused before anything is done."""

    def invoke(self, ctx: click.Context) -> Any:
        from kvstore.cli.context import Session

        if threading.current_thread() is threading.main_thread():
            self._arrange_interrupts(ctx)

        values = global_values(ctx)
        with guarded(debug=bool(values.get("debug"))), Session(values, self.more_forms) as session:
            session.refuse_forms(*self.missing_forms)
            ctx.obj = session
            return super().invoke(ctx)

    def _arrange_interrupts(self, ctx: click.Context) -> None:
        before = signal.getsignal(signal.SIGINT)
        if self.cleans_up:
            # This also works if we were started with the signal ignored, as scripts do with `&`.
            signal.signal(signal.SIGINT, signal.default_int_handler)
        elif before is not signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        ctx.call_on_close(lambda: signal.signal(signal.SIGINT, before))


class TextCommand(ClientCommand):
    """A command whose answer cannot be shown as a table."""

    missing_forms = ("table",)


class ServiceCommand(ClientCommand):
    """A command about services, whose answer is lines, a table or JSON."""

    missing_forms = ("fields", "protobuf")


class CleanUpCommand(ClientCommand):
    """A command that has something to give back, or to tidy up, after Ctrl-C."""

    cleans_up = True


class ClientGroup(_GoFlags, click.Group):
    """A command that has subcommands."""

    command_class = ClientCommand

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Finds the subcommand as usual, but suggests another one if it does not exist."""
        if self.name and ctx.parent is ctx.find_root() and self.get_command(ctx, args[0]) is None:
            full = expand(self.name, args[0])
            if self.get_command(ctx, full) is not None:
                args = [full, *args[1:]]
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
            error = no_such_command(args[0], self.list_commands(ctx), ctx)
            raise told(error, self.usage_exit_code)
        return super().resolve_command(ctx, args)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        _GoFlags.format_options(self, ctx, formatter)


class TextGroup(ClientGroup):
    """A group of commands whose answers cannot be shown as tables."""

    command_class = TextCommand


class ServiceGroup(ClientGroup):
    """A group of commands about services."""

    command_class = ServiceCommand
