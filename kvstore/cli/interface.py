"""What an extension needs to define a command. It imports neither gRPC nor the server."""

from kvstore.cli.context import Session, read_input, takes_one_argument
from kvstore.cli.divergence import AppliedState, applied_state, divergences
from kvstore.cli.exits import (
    BAD_CONNECTION,
    BAD_FEATURE,
    ERROR,
    INVALID_INPUT,
    IO,
    CliError,
    bad_args,
    describe_error,
    termination_interrupts,
)
from kvstore.cli.go_format import is_repeated, size
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import (
    DURATION,
    CleanUpCommand,
    ClientCommand,
    ClientGroup,
    Decorator,
    ServiceCommand,
    ServiceGroup,
    with_options,
)
from kvstore.cli.printers import emit
from kvstore.cli.rows import Rows
from kvstore.cli.top_common import LiveCommand, is_live, text_options

__all__ = (
    "AppliedState",
    "applied_state",
    "divergences",
    "BAD_CONNECTION",
    "BAD_FEATURE",
    "CleanUpCommand",
    "CliError",
    "ClientCommand",
    "ClientGroup",
    "DURATION",
    "Decorator",
    "ERROR",
    "INVALID_INPUT",
    "IO",
    "LiveCommand",
    "Rows",
    "ServiceCommand",
    "ServiceGroup",
    "Session",
    "bad_args",
    "describe_error",
    "emit",
    "importing_grpc",
    "is_live",
    "is_repeated",
    "read_input",
    "size",
    "takes_one_argument",
    "termination_interrupts",
    "text_options",
    "with_options",
)
