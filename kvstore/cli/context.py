"""The session of a client command (global flags, client, printer) and argument parsing helpers."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, wraps
from io import TextIOWrapper
from typing import TYPE_CHECKING, Any, TextIO

import click

from kvstore.cli.exits import BAD_FEATURE, IO, CliError, bad_args
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.printers import FORMATS, Printer

if TYPE_CHECKING:
    from kvstore.client.aio import AsyncClient
    from kvstore.client.blocking import Client
    from kvstore.client.call import Unary


class Session(AbstractContextManager["Session"]):
    """The state of one client command invocation. It connects lazily."""

    def __init__(self, values: dict[str, Any], extra_formats: tuple[str, ...] = ()) -> None:
        """`values` maps global flag names to values. `extra_formats` lists the command's extra
        output formats."""
        self._values = values
        self._client: Client | None = None
        output_format = values["write_out"]
        if output_format not in FORMATS + extra_formats:
            formats = ", ".join(FORMATS + extra_formats)
            raise CliError(
                f"unsupported output format {output_format!r}: use {formats}", BAD_FEATURE
            )
        self.output_format: str = output_format
        self.timeout_s: float = values["command_timeout"]

    def reject_formats(self, *missing: str) -> None:
        """Raises CliError if --write-out selects one of these formats."""
        if self.output_format in missing:
            raise CliError(f"{self.output_format} not supported as output format", BAD_FEATURE)

    def __exit__(self, *failure: object) -> None:
        if self._client is not None:
            self._client.close()

    @cached_property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints from --endpoints."""
        # As in etcdctl, quotes are not part of an endpoint. Docker's --env-file keeps them.
        words = (each.strip().strip('"') for each in self._values["endpoints"].split(","))
        endpoints = tuple(filter(None, words))
        if not endpoints:
            raise bad_args("--endpoints is empty")
        if not self._values["insecure_transport"]:
            return tuple(each if "://" in each else f"https://{each}" for each in endpoints)
        return endpoints

    def apply_defaults(self, settings: Mapping[str, str], explicit: Collection[str]) -> None:
        """Applies `settings` as defaults for the flags not in `explicit`. Must be called before the
        session is used."""
        for name, value in settings.items():
            if value and name not in explicit:
                self._values[name] = value

    @property
    def client(self) -> Client:
        """The client, connected to all endpoints."""
        if self._client is None:
            self._client = self.connect(self.endpoints)
        return self._client

    def switch_endpoints(self, endpoints: tuple[str, ...]) -> None:
        """Reconnects the client to different endpoints."""
        if self._client is not None:
            self._client.close()
        self._client = self.connect(endpoints)

    def connect(self, endpoints: tuple[str, ...], **changes: Any) -> Client:
        """Returns a new client with the session's settings, overridden by `changes`."""
        with importing_grpc():
            from kvstore.client.blocking import Client
        return Client(endpoints, **{**self._arguments(), **changes})

    @property
    def has_credentials(self) -> bool:
        """Whether a flag or environment variable provides credentials."""
        return any(self._values[name] for name in ("user", "token", "auth_jwt_token"))

    @property
    def token(self) -> str:
        """The token from a flag or environment variable, or ""."""
        return str(self._login.get("token", ""))

    def connect_async(self, endpoints: tuple[str, ...] = (), **changes: Any) -> AsyncClient:
        """Returns a new asyncio client with the session's settings, overridden by `endpoints` and
        `changes`. The caller must close it."""
        with importing_grpc():
            from kvstore.client.aio import AsyncClient
        return AsyncClient(endpoints or self.endpoints, **{**self._arguments(), **changes})

    def _arguments(self) -> dict[str, Any]:
        """Returns the client's keyword arguments for the global flags."""
        from kvstore.client.base import milliseconds

        values = self._values
        return {
            "timeout": self.timeout_s,
            "connect_timeout": values["dial_timeout"],
            **self.tls,
            **self._login,
            "shuffle": False,
            "channel_options": (
                ("grpc.keepalive_time_ms", milliseconds(values["keepalive_time"])),
                ("grpc.keepalive_timeout_ms", milliseconds(values["keepalive_timeout"])),
            ),
        }

    @property
    def tls(self) -> dict[str, Any]:
        """The client's TLS arguments. Raises CliError if a file is unreadable."""
        values = self._values
        ca, cert, key = (_readable(name, values[name]) for name in ("cacert", "cert", "key"))
        if (cert is None) != (key is None):
            present, missing = ("--cert", "--key") if cert else ("--key", "--cert")
            raise bad_args(f"{present} requires {missing}")
        return {
            "ca": ca,
            "cert": cert,
            "key": key,
            "verify": not values["insecure_skip_tls_verify"],
        }

    @cached_property
    def _login(self) -> dict[str, Any]:
        """The client's credential arguments. Prompts once if the password is missing."""
        token = self._values["token"] or self._values["auth_jwt_token"] or ""
        if not token and not self._values["user"]:
            return {}
        from kvstore.cli.passwords import split_user, wipe

        if token:
            wipe(token)
            return {"token": token}
        user, password = split_user(self._values["user"], self._values["password"])
        return {"user": user, "password": password}

    def call(self, operation: Unary[Any], *, timeout_s: float | None = None) -> Any:
        """Calls an RPC and returns the raw protobuf response, for the printers."""
        raw = operation._replace(
            convert=lambda response: response,
            timeout_s=self.timeout_s if timeout_s is None else timeout_s,
        )
        return self.client.call(raw)

    @cached_property
    def printer(self) -> Printer:
        """The printer for the --write-out format."""
        return Printer(self.output_format, hex=self._values["hex"])

    def show_done(self, response: Any, message: str) -> None:
        """Prints `message` in the simple format, and the response in the other formats."""
        self.printer.show("done", response, said=message)

    @property
    def on_terminal(self) -> bool:
        """Whether stderr is a terminal."""
        return sys.stderr.isatty()

    def member_endpoints(self) -> tuple[str, ...]:
        """Returns the client URLs that the members advertise."""
        from kvstore.client import operations

        members = self.call(operations.member_list(linearizable=False)).members
        return tuple(url for member in members for url in member.clientURLs)


def _readable(flag: str, path: str | None) -> str | None:
    """Returns `path`, or None if it is empty. Raises CliError if the file is unreadable."""
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            file.read(1)
    except OSError as error:
        raise CliError(f"--{flag}: {path}: {error.strerror}", IO) from None
    return path


@contextmanager
def wrap_etcd_errors(prefix: str) -> Iterator[None]:
    """Wraps an etcd error in etcdctl's message format: `what (error)`."""
    from kvstore.errors import CATALOGUE, EtcdError

    try:
        yield
    except EtcdError as error:
        if error.message not in CATALOGUE:
            raise
        detail = f"\n  {error.detail}" if error.detail else ""
        raise CliError(f"{prefix} ({error.message}){detail}") from None


def _counted(
    args: tuple[str, ...], error_message: str, at_least: int, at_most: int | None
) -> tuple[str, ...]:
    if len(args) < at_least or (at_most is not None and len(args) > at_most):
        raise bad_args(error_message)
    return args


def single_argument(args: tuple[str, ...], error_message: str) -> str:
    """Returns the only argument, or raises a usage error with etcdctl's message."""
    return _counted(args, error_message, 1, 1)[0]


def takes_arguments(
    metavar: str, error_message: str, *, at_least: int = 0, at_most: int | None = None
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declares a command's arguments, which the command receives by position.

    Too few or too many arguments fail with etcdctl's `error_message` instead of click's.
    """
    return _arguments(metavar, lambda args: _counted(args, error_message, at_least, at_most))


def takes_one_argument(
    metavar: str, error_message: str, parse: Callable[[str], object] = str
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Like `takes_arguments`, for exactly one argument, which the command receives parsed."""
    return _arguments(metavar, lambda args: [parse(single_argument(args, error_message))])


def _arguments(
    metavar: str, convert: Callable[[tuple[str, ...]], Collection[object]]
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @click.argument("args", nargs=-1, metavar=metavar, type=click.UNPROCESSED)
        @wraps(command)
        def run(args: tuple[str, ...], **options: Any) -> None:
            command(*convert(args), **options)

        return run

    return decorate


def as_bytes(text: str) -> bytes:
    """Returns the original bytes of a command-line argument."""
    return os.fsencode(text)


def text_input() -> TextIO:
    """Returns standard input as text, skipping a UTF-8 byte order mark."""
    if isinstance(sys.stdin, TextIOWrapper):
        sys.stdin.reconfigure(encoding="utf-8-sig", errors=sys.stdin.errors)
    return sys.stdin


def read_input() -> bytes:
    """Reads all of standard input."""
    stream = getattr(sys.stdin, "buffer", None)
    return stream.read() if stream is not None else sys.stdin.read().encode()


def parse_int(text: str, what: str) -> int:
    """Parses a decimal integer. `what` names the value in the error message."""
    try:
        return int(text)
    except ValueError:
        raise bad_args(f"bad {what} ({text!r} is not a number)") from None


def parse_lease(text: str, what: str = "lease ID arg") -> int:
    """Parses a hexadecimal lease ID."""
    return _parse_hex(text, what, 63)


def parse_member(text: str) -> int:
    """Parses a hexadecimal member ID."""
    return _parse_hex(text, "member ID arg", 64)


def _parse_hex(text: str, what: str, bits: int) -> int:
    try:
        number = int(text, 16)
    except ValueError:
        number = -1
    if not 0 <= number < 1 << bits:
        raise bad_args(f"bad {what} ({text!r}), expecting ID in Hex")
    return number
