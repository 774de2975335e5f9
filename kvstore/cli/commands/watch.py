"""`watch`: streams key changes from one or more watches, optionally running a command per event."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

import click

from kvstore import client
from kvstore.base.sanitize import escape_unprintable
from kvstore.cli.context import Session, as_bytes, text_input
from kvstore.cli.exits import ERROR, INTERRUPTED, INVALID_INPUT, CliError, bad_args, print_error
from kvstore.cli.go_format import quoted
from kvstore.cli.options import RunsCommand, TextCommand, split_command
from kvstore.errors import EtcdError


class _WatchSpec(NamedTuple):
    """A watch requested by the user."""

    key: bytes
    options: dict[str, Any]
    """Keyword arguments for `Client.watch`."""
    command: list[str]
    """The command to run for each event, or an empty list."""


class _WatchCommand(RunsCommand, TextCommand):
    """Takes a command after `--`, and has no table output."""


_OPTIONS = (
    click.Option(["--prefix"], is_flag=True, help="Watch all keys with the prefix KEY."),
    click.Option(
        ["--rev"], default=0, help="Revision to start watching at (0 for new changes only)."
    ),
    click.Option(
        ["--prev-kv"], is_flag=True, help="Print the previous key-value pair with each event."
    ),
    click.Option(
        ["--progress-notify"], is_flag=True, help="Request periodic progress notifications."
    ),
)
_LINE = click.Command(
    "watch",
    params=[*_OPTIONS, click.Argument(["args"], nargs=-1, type=click.UNPROCESSED)],
    add_help_option=False,
)
"""Parser for the lines of interactive mode."""


@click.command(
    cls=_WatchCommand,
    examples=(
        "kvstore watch greeting",
        "kvstore watch services/ --prefix --prev-kv",
        "kvstore watch jobs/ --prefix -- sh -c 'echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY'",
        "kvstore watch -i                      # then enter, for example: watch KEY --rev=5",
    ),
)
@click.option("-i", "--interactive", is_flag=True, help="Read watch commands from standard input.")
@click.option(
    "--exec", "shell", metavar="CMD", help="Run CMD for each event (alternative to `-- COMMAND`)."
)
@click.argument("args", nargs=-1, metavar="KEY [RANGE_END] [-- COMMAND...]", type=click.UNPROCESSED)
@click.pass_obj
def watch(
    session: Session,
    /,
    args: tuple[str, ...],
    command: list[str],
    interactive: bool,
    shell: str | None,
    **options: Any,
) -> None:
    """Watch a key or a range of keys for changes until interrupted.

    COMMAND runs once per event, with the variables ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE,
    ETCD_WATCH_KEY and ETCD_WATCH_VALUE (Go-quoted) in its environment. They are also set with the
    prefix KVSTORE_WATCH_.
    """
    command = command or (shlex.split(shell) if shell else [])
    if interactive:
        _read_watches(session, command)
        return
    spec = _make_spec(args, options, command, os.environ)
    _WatchPrinter(session).run(spec)


watch.params = [*_OPTIONS, *watch.params]


def _make_spec(
    args: tuple[str, ...],
    options: Mapping[str, Any],
    command: list[str],
    environment: Mapping[str, str],
) -> _WatchSpec:
    if not args:
        key = environment.get("KVSTORE_WATCH_KEY", environment.get("ETCDCTL_WATCH_KEY"))
        if key is not None:
            end = environment.get("KVSTORE_WATCH_RANGE_END") or environment.get(
                "ETCDCTL_WATCH_RANGE_END"
            )
            args = (key, end) if end else (key,)
    if not 1 <= len(args) <= 2:
        raise bad_args("bad number of arguments")
    arguments: dict[str, Any] = {
        "start_revision": options["rev"],
        "prev_kv": options["prev_kv"],
        "progress_notify": options["progress_notify"],
    }
    if len(args) == 2:
        if options["prefix"]:
            raise bad_args("`range_end` and `--prefix` are mutually exclusive")
        arguments["range_end"] = as_bytes(args[1])
    else:
        arguments["prefix"] = options["prefix"]
    return _WatchSpec(as_bytes(args[0]), arguments, command)


class _WatchPrinter:
    """Prints the responses of concurrent watches without interleaving them."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._printing = threading.Lock()
        self.watches: list[client.Watch] = []

    def run(self, spec: _WatchSpec) -> None:
        """Prints one watch's responses. Raises CliError if the server cancels it."""
        try:
            stream = self._session.client.watch(spec.key, **spec.options)
            self.watches.append(stream)
            for response in stream:
                self._show(response, spec.command)
        except client.LoginError:
            raise
        except (
            client.PermissionDeniedError,
            client.UnauthenticatedError,
            client.WatchCanceled,
            client.WatchCompacted,
        ) as end:
            self._show_canceled(end)
            raise CliError("watch is canceled by the server", INTERRUPTED) from None

    def _show(self, response: client.WatchResponse, command: list[str]) -> None:
        with self._printing:
            if response.is_progress:
                click.echo(f"progress notify: {response.revision}")
            self._session.printer.show("watch", _as_message(response))
            for event in response.events if command else ():
                _execute(command, response.header.revision, event.type.name, event.kv)

    def _show_canceled(self, end: Any) -> None:
        from kvstore.pb import rpc_pb2 as pb

        with self._printing:
            click.echo(f"watch was canceled ({end.message})", err=True)
            if end.detail:
                click.echo(f"  {escape_unprintable(end.detail)}", err=True)
            compacted = getattr(end, "compact_revision", 0)
            last = pb.WatchResponse(canceled=True, compact_revision=compacted)
            self._session.printer.show("watch", last)


def _as_message(response: client.WatchResponse) -> Any:
    """Converts a response back to its protobuf message, which has the same field names."""
    from kvstore.pb import rpc_pb2 as pb

    def fields(value: Any) -> dict[str, Any] | None:
        return value and {name: getattr(value, name) for name in value.__slots__}

    events = [
        {"type": each.type, "kv": fields(each.kv), "prev_kv": fields(each.prev_kv)}
        for each in response.events
    ]
    return pb.WatchResponse(header=fields(response.header), events=events)


def _execute(command: list[str], revision: int, kind: str, kv: client.KeyValue) -> None:
    variables = {
        "REVISION": str(revision),
        "EVENT_TYPE": quoted(kind),
        "KEY": quoted(kv.key),
        "VALUE": quoted(kv.value),
    }
    environment = dict(os.environ)
    for prefix in ("ETCD_WATCH_", "KVSTORE_WATCH_"):
        environment.update({prefix + name: value for name, value in variables.items()})
    sys.stdout.flush()
    try:
        process = subprocess.run(command, env=environment, check=False)
    except OSError as error:
        raise CliError(f"command {command} error ({error.strerror})") from None
    if process.returncode:
        raise CliError(f"command {command} error (exit status {process.returncode})")


def _read_watches(session: Session, command: list[str]) -> None:
    """Starts a watch for each input line. EOF stops the watches on a terminal, but not on a
    pipe."""
    show = _WatchPrinter(session)
    exit_codes: list[int] = []
    threads: list[threading.Thread] = []

    def run_watch(spec: _WatchSpec) -> None:
        try:
            show.run(spec)
        except (CliError, EtcdError) as error:
            exit_codes.append(error.code if isinstance(error, CliError) else ERROR)
            print_error(error.message)

    for line in text_input():
        try:
            words = shlex.split(line)
        except ValueError as error:
            print_error(f"{line.strip()!r}: {error}")
            continue
        if words == ["progress"]:
            for each in show.watches:
                each.request_progress()
        elif words:
            try:
                spec = _from_line(words, command)
            except CliError as error:
                print_error(error.message)
                continue
            thread = threading.Thread(target=run_watch, args=(spec,), daemon=True)
            threads.append(thread)
            thread.start()
    if not sys.stdin.isatty():
        for thread in threads:
            thread.join()
    if exit_codes:
        raise SystemExit(exit_codes[-1])


def _from_line(words: list[str], command: list[str]) -> _WatchSpec:
    if words[0] != "watch":
        raise CliError(
            f"Invalid command {words[0]!r}: expected `watch KEY [RANGE_END] [options]` or "
            "`progress`",
            INVALID_INPUT,
        )
    if "--" in words:
        words, command = split_command(words)
    try:
        parsed = _LINE.make_context("watch", words[1:])
    except click.UsageError as error:
        raise CliError(error.format_message(), INVALID_INPUT) from None
    args = parsed.params.pop("args")
    return _make_spec(args, parsed.params, command, {})
