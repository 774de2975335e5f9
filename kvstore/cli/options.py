"""Global flags, and click classes that parse the command line like etcdctl.

As in etcdctl, flags may appear before or after the subcommand, boolean flags accept `=true` and
`=false`, and `-w=json` is equivalent to `-wjson`.
"""

from __future__ import annotations

import os
import re
import signal
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial, reduce
from importlib import import_module
from typing import Any, Final

import click

from kvstore.base.extension import prefix_flags
from kvstore.base.parsing.go_values import BadValueError, parse_duration
from kvstore.cli.exits import BAD_ARGS, exit_on_error
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.leading_flags import is_flag, pass_on_flags, takes_as_value

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

_SIMILARITY_CUTOFF = 0.75
"""Similarity cutoff for suggestions. Lower values match unrelated short words, such as auth and
watch."""


def with_exit_code(error: click.UsageError, exit_code: int) -> click.UsageError:
    """Sets the error's exit code unless it has one, and adds a suggestion for an unknown option."""
    if "exit_code" in vars(error):
        return error
    if isinstance(error, click.NoSuchOption) and error.ctx is not None:
        params = error.ctx.command.get_params(error.ctx)
        names = [name for each in params for name in each.opts if name.startswith("--")]
        name = error.option_name
        error = click.UsageError(f"No such option {name!r}.{_suggestion(name, names)}", error.ctx)
    error.exit_code = exit_code  # type: ignore[misc]  # a class variable without need
    return error


def no_such_command(name: str, candidates: Iterable[str], ctx: click.Context) -> click.UsageError:
    """Returns the error for an unknown command, with a suggestion."""
    return click.UsageError(f"No such command {name!r}.{_suggestion(name, candidates)}", ctx)


def _suggestion(name: str, candidates: Iterable[str]) -> str:
    import difflib

    # Ignore leading dashes, which would make all options look similar.
    word, by_word = name.lstrip("-"), {each.lstrip("-"): each for each in candidates}
    close = (
        [each for each in by_word if sorted(each) == sorted(word)]  # `gte`
        or difflib.get_close_matches(word, by_word, 1, _SIMILARITY_CUTOFF)
        or [each for each in by_word if len(each) >= 3 and word.startswith(each)]  # `delete`
    )
    return f" Did you mean {by_word[close[0]]!r}?" if close else ""


_META = "kvstore.cli.globals"
_SHORT_HELP_MAX = 200


class _Duration(click.ParamType):  # type: ignore[type-arg,unused-ignore]  # generic from click 8.4 on
    """A Go-style duration: 5s, 1m30s, 300ms."""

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
            self.fail(f"{value!r:.100} is not a duration such as 5s, 300ms or 1m30s", param, ctx)


class _LongDuration(_Duration):
    """A duration that may also be a number of days: 90d."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        days = re.fullmatch(r"([0-9]{1,5})d", value) if isinstance(value, str) else None
        return super().convert(f"{24 * int(days[1])}h" if days else value, param, ctx)


DURATION = _Duration()
LONG_DURATION = _LongDuration()


class GlobalOption(click.Option):
    """An option that is stored for the session, wherever it appears on the command line."""

    def __init__(self, *declarations: str, **attributes: Any) -> None:
        super().__init__(declarations, expose_value=False, callback=_remember, **attributes)


def _remember(ctx: click.Context, option: click.Parameter, value: Any) -> None:
    values: dict[str, Any] = ctx.meta.setdefault(_META, {})
    assert option.name is not None
    source = ctx.get_parameter_source(option.name)
    if source is click.core.ParameterSource.COMMANDLINE:
        values[option.name] = value
        ctx.meta.setdefault(_META + ".typed", set()).add(option.name)
    elif option.name not in values:
        values[option.name] = value
        if source is click.core.ParameterSource.ENVIRONMENT:
            ctx.meta.setdefault(_META + ".set", set()).add(option.name)


def global_values(ctx: click.Context) -> dict[str, Any]:
    """Returns the values of the global flags by name."""
    values: dict[str, Any] = ctx.meta.get(_META, {})
    return values


def command_line_globals(ctx: click.Context) -> set[str]:
    """Returns the names of the global flags set on the command line."""
    names: set[str] = ctx.meta.get(_META + ".typed", set())
    return names


def explicit_globals(ctx: click.Context) -> set[str]:
    """Returns the names of the global flags set on the command line or in the environment."""
    in_variables: set[str] = ctx.meta.get(_META + ".set", set())
    return command_line_globals(ctx) | in_variables


def _drop_overridden_credentials(ctx: click.Context) -> None:
    """Applies the precedence of flags and variables across the settings that provide a login."""

    def precedence(name: str) -> int:
        is_flag = name in command_line_globals(ctx)
        return 2 if is_flag else int(bool(os.environ.get(f"KVSTORE_{name.upper()}")))

    values = global_values(ctx)
    names = [name for name in ("user", "token", "auth_jwt_token") if values[name]]
    highest = max(map(precedence, names), default=0)
    if ":" in (values["user"] or ""):
        names.append("password")
    values.update((name, None) for name in names if precedence(name) < highest)


def _option(flag: str, help: str, **attributes: Any) -> GlobalOption:
    name = flag.lstrip("-").replace("-", "_").upper()
    names = (*attributes.pop("short", ()), flag)
    # KVSTORE_* takes precedence. ETCDCTL_* is also read so that existing etcdctl settings work.
    variables = [f"KVSTORE_{name}", f"ETCDCTL_{name}"]
    return GlobalOption(*names, help=help, envvar=variables, **attributes)


GLOBAL_OPTIONS: tuple[GlobalOption, ...] = (
    _option(
        "--endpoints",
        "Comma-separated gRPC endpoints of the cluster.",
        default="127.0.0.1:2379",
        show_default=True,
    ),
    _option(
        "--write-out",
        "Output format: simple, json, table, fields or protobuf.",
        short=("-w",),
        default="simple",
        show_default=True,
        metavar="FORMAT",
    ),
    _option(
        "--hex",
        "Print keys and values as hexadecimal escapes, and IDs in JSON as hexadecimal strings.",
        is_flag=True,
    ),
    _option(
        "--command-timeout",
        "Timeout for the command's requests.",
        type=DURATION,
        default="5s",
        show_default=True,
    ),
    _option(
        "--dial-timeout",
        "Timeout for each connection attempt.",
        type=DURATION,
        default="2s",
        show_default=True,
    ),
    _option(
        "--keepalive-time",
        "Interval between keepalive pings while requests are in flight.",
        type=DURATION,
        default="10s",
        show_default=True,
    ),
    _option(
        "--keepalive-timeout",
        "Timeout for keepalive pings.",
        type=DURATION,
        default="6s",
        show_default=True,
    ),
    _option("--cacert", "CA bundle (PEM) for verifying the server certificate.", metavar="FILE"),
    _option("--cert", "Client certificate (PEM).", metavar="FILE"),
    _option("--key", "Private key (PEM) for --cert.", metavar="FILE"),
    _option(
        "--insecure-transport",
        "Connect without TLS unless the endpoint starts with https://.  [default: true]",
        type=click.BOOL,
        default=True,
        is_flag=False,
        flag_value="true",
        metavar="BOOL",
    ),
    _option(
        "--insecure-skip-tls-verify",
        "Skip verification of the server certificate. For testing only: allows man-in-the-middle "
        "attacks.",
        is_flag=True,
    ),
    _option(
        "--user",
        "NAME[:PASSWORD] for authentication. Prompts if the password is omitted.",
        metavar="USER",
    ),
    _option("--password", "Password for --user.", metavar="PASSWORD"),
    _option("--token", "Access token from `user token create`, used instead of --user."),
    _option("--auth-jwt-token", "Alias of --token, for etcdctl compatibility.", metavar="TOKEN"),
    _option("--debug", "Enable debug logging and print tracebacks.", is_flag=True),
)
"""etcdctl-compatible global flags."""


def enumerated(words: Sequence[str], conjunction: str = "and") -> str:
    """Joins words as in a sentence: a, b and c."""
    return f" {conjunction} ".join(filter(None, (", ".join(words[:-1]), *words[-1:])))


def with_options(options: Iterable[Decorator]) -> Decorator:
    """Combines the decorators of several options, which help then lists in this order."""
    return partial(reduce, lambda command, option: option(command), list(options)[::-1])


def prefix_options(subject: str, side: str = "") -> Decorator:
    """Adds the options that `OwnedKeys.of` reads. `subject` names the cluster in their help."""
    return with_options(
        click.option(
            f"--{side}{flag}",
            metavar="PREFIX",
            help=f"The {subject}'s --{flag}, if it cannot be queried.",
        )
        for flag in prefix_flags()
    )


def normalize_flags(ctx: click.Context, args: list[str]) -> list[str]:
    """Translates pflag's syntax to click's. Values and a subcommand's arguments stay as typed."""
    params = [it for it in ctx.command.get_params(ctx) if isinstance(it, click.Option)]
    options = {name: it for it in params for name in it.opts}
    # A flag without a negative form is keyed by its option, so that `=false` can replace it.
    result: dict[object, list[str]] = {}
    pending: click.Option | None = None
    args = pass_on_flags(ctx, args)
    for position, arg in enumerate(args):
        if pending is not None and not takes_as_value(pending, arg):
            result[position - 1][0] += f"={pending.flag_value}"
            pending = None
        if pending is not None:
            result[position] = [arg]
            pending = None
        elif arg == "--" or not (is_flag(arg) or ctx.allow_interspersed_args):
            result[position] = args[position:]
            break
        else:
            option, words = options.get(arg.partition("=")[0]), _normalize_flag(arg, options)
            is_switch = option and option.is_flag and not option.secondary_opts
            # An invalid value is never replaced, so that click rejects it.
            result[option if is_switch and "=" not in "".join(words) else position] = words
            if isinstance(option, GlobalOption) and not words:
                # Overrides the environment, and the same flag before the command.
                ctx.meta.setdefault(_META, {})[option.name] = False
            pending = options[arg] if arg in options and not options[arg].is_flag else None
    return [word for words in result.values() for word in words]


def _normalize_flag(arg: str, options: Mapping[str, click.Option]) -> list[str]:
    name, mark, value = arg.partition("=")
    if name not in options and arg[:2] in options and not options[arg[:2]].is_flag:
        name, mark, value = arg[:2], "=", arg[2:]
    if (option := options.get(name)) is None:
        return [arg]
    if not name.startswith("--"):
        # For each short flag, click would first compute spelling suggestions.
        name = max(option.opts, key=len)
    if option.is_flag and value.lower() in ("true", "1", "t"):
        return [name]
    if option.is_flag and value.lower() in ("false", "0", "f"):
        return option.secondary_opts[:1]
    return [name + mark + value]


class _GoFlags(click.Command):
    """A command that parses its arguments like Go's pflag."""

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
        # A command's own flag shadows the global one (such as `--key` in `gateway usage`), which
        # must then precede the command.
        own = {name for each in self.params for name in each.opts}
        self.params += [each for each in GLOBAL_OPTIONS if own.isdisjoint(each.opts)]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, normalize_flags(ctx, args))
        except click.UsageError as error:
            raise with_exit_code(error, self.usage_exit_code) from None

    def get_short_help_str(self, limit: int = 0) -> str:
        """Returns the first line of the help without truncating it; the command list wraps it."""
        return super().get_short_help_str(max(limit, _SHORT_HELP_MAX))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the command's own options before the global ones."""
        options = [each for each in self.get_params(ctx) if isinstance(each, click.Option)]
        for title, is_global in (("Options", False), ("Global options", True)):
            section = (each for each in options if isinstance(each, GlobalOption) == is_global)
            if rows := [record for each in section if (record := each.get_help_record(ctx))]:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self.examples:
            with formatter.section("Examples"):
                for line in self.examples:
                    formatter.write(f"  {line}\n")


class ClientCommand(_GoFlags):
    """A command that connects to a cluster. Its callback receives the `Session` through
    `pass_obj`."""

    cleans_up = False
    """Whether Ctrl-C raises KeyboardInterrupt instead of killing the process, as it does in
    etcdctl."""
    extra_formats: tuple[str, ...] = ()
    """Output formats that this command supports in addition to the common ones."""
    unsupported_formats: tuple[str, ...] = ()
    """Common output formats that this command rejects before it runs."""

    def invoke(self, ctx: click.Context) -> Any:
        from kvstore.cli.context import Session

        if threading.current_thread() is threading.main_thread():
            self._install_sigint_handler(ctx)

        _drop_overridden_credentials(ctx)
        values = global_values(ctx)
        with (
            exit_on_error(debug=bool(values.get("debug"))),
            Session(values, self.extra_formats) as session,
        ):
            session.reject_formats(*self.unsupported_formats)
            ctx.obj = session
            return super().invoke(ctx)

    def _install_sigint_handler(self, ctx: click.Context) -> None:
        before = signal.getsignal(signal.SIGINT)
        if self.cleans_up:
            # This also overrides an inherited SIG_IGN, as for background jobs in scripts.
            signal.signal(signal.SIGINT, signal.default_int_handler)
        elif before is not signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        ctx.call_on_close(lambda: signal.signal(signal.SIGINT, before))


class TextCommand(ClientCommand):
    """A command without table output."""

    unsupported_formats = ("table",)


class ServiceCommand(ClientCommand):
    """A command that supports only simple, table and JSON output."""

    unsupported_formats = ("fields", "protobuf")


class CleanUpCommand(ClientCommand):
    """A command that needs to clean up after Ctrl-C."""

    cleans_up = True


class RunsCommand(ClientCommand):
    """A command whose callback receives the arguments after `--` as `command`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        args, ctx.params["command"] = split_command(args)
        return super().parse_args(ctx, args)


def split_command(args: list[str]) -> tuple[list[str], list[str]]:
    """Returns the arguments before and after the first `--`."""
    end = args.index("--") if "--" in args else len(args)
    return args[:end], args[end + 1 :]


class ClientGroup(_GoFlags, click.Group):
    """A group of client commands."""

    command_class = ClientCommand

    def __init__(self, *arguments: Any, modules: Sequence[str] = (), **attributes: Any) -> None:
        """`modules` add subcommands when imported, which stops once the requested one exists."""
        super().__init__(*arguments, **attributes)
        self._modules = modules

    def _load(self, until: str = "") -> None:
        for module in self._modules:
            if until not in self.commands:
                with importing_grpc():
                    import_module(module)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        self._load(until=cmd_name)
        return super().get_command(ctx, cmd_name)

    def list_commands(self, ctx: click.Context) -> list[str]:
        self._load()
        return super().list_commands(ctx)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolves the subcommand, expanding etcdctl abbreviations and suggesting a close match if
        it is unknown."""
        if self.name and ctx.parent is ctx.find_root() and self.get_command(ctx, args[0]) is None:
            full = expand(self.name, args[0])
            if self.get_command(ctx, full) is not None:
                args = [full, *args[1:]]
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
            error = no_such_command(args[0], self.list_commands(ctx), ctx)
            raise with_exit_code(error, self.usage_exit_code)
        return super().resolve_command(ctx, args)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        _GoFlags.format_options(self, ctx, formatter)


class TextGroup(ClientGroup):
    """A group of commands without table output."""

    command_class = TextCommand


class ServiceGroup(ClientGroup):
    """A group of commands that support only simple, table and JSON output."""

    command_class = ServiceCommand


# ---- abbreviations ------------------------------------------------------------------------------
# Expands the command abbreviations that etcdctl accepts, such as `mem l` for `member list`.
#
# A prefix is compared with etcdctl's commands only, so our additional commands never make it
# ambiguous.


_SHARED: Final = (
    "alarm auth check compaction completion defrag del elect endpoint get help lease lock "
    "make-mirror member move-leader put role snapshot txn user version watch"
)
_ETCDCTL: Final[Mapping[str, tuple[str, ...]]] = {
    "": (f"{_SHARED} migrate", f"{_SHARED} downgrade options"),
    "alarm": ("disarm list",),
    "auth": ("disable enable status",),
    "check": ("datascale perf",),
    "endpoint": ("hashkv health status",),
    "lease": ("grant keep-alive list revoke timetolive",),
    "member": ("add list promote remove update",),
    "role": ("add delete get grant-permission list revoke-permission",),
    "snapshot": ("restore save status", "save"),
    "user": ("add delete get grant-role list passwd revoke-role",),
}
"""etcdctl's commands by parent command. Where 3.4 and 3.7 differ, each has its own list."""


def expand(parent: str, word: str) -> str:
    """Returns the etcdctl command that `word` abbreviates, or `word` itself if there is none."""
    for names in _ETCDCTL.get(parent, ()):
        matches = [name for name in names.split() if name.startswith(word)]
        if word and len(matches) == 1:
            return matches[0]
    return word
