"""Arguments and output in the style of the `service` commands, for extensions."""

from kvstore.base.timestamps import format_time
from kvstore.cli.service_output.arguments import candidates, namespace_option, service_argument
from kvstore.cli.service_output.columns import BOLD, DIM, Cell, Style, columns
from kvstore.cli.service_output.present import (
    call_registry,
    check_format,
    now_ms,
    print_notes,
    print_result,
    show,
    show_json,
    show_lines,
)
from kvstore.cli.service_output.times import age
from kvstore.cli.service_output.views import CYAN, GREEN, MAGENTA, RED, YELLOW, TableView

__all__ = (
    "BOLD",
    "CYAN",
    "Cell",
    "DIM",
    "GREEN",
    "MAGENTA",
    "RED",
    "Style",
    "TableView",
    "YELLOW",
    "age",
    "call_registry",
    "candidates",
    "check_format",
    "columns",
    "format_time",
    "namespace_option",
    "now_ms",
    "print_notes",
    "print_result",
    "service_argument",
    "show",
    "show_json",
    "show_lines",
)
