"""What an extension's component needs of the server process."""

from kvstore.server.binding import DnsSockets, bind_all, bind_dns, check_free, tls_wrapper
from kvstore.server.component import Component, ComponentContext
from kvstore.server.exits import ExitCode, ServerStopError, usage_errors
from kvstore.server.http import serving_api
from kvstore.server.settings import Settings, UsageError, parse_setting, reject_if
from kvstore.server.urls import ListenUrl, check_advertised, parse_listen

__all__ = (
    "Component",
    "ComponentContext",
    "DnsSockets",
    "ExitCode",
    "ListenUrl",
    "ServerStopError",
    "Settings",
    "UsageError",
    "bind_all",
    "bind_dns",
    "check_advertised",
    "check_free",
    "parse_listen",
    "parse_setting",
    "reject_if",
    "serving_api",
    "tls_wrapper",
    "usage_errors",
)
