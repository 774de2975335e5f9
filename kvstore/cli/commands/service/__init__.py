"""The `service` commands. Importing a submodule registers its commands."""

from kvstore.cli.commands.service import (
    admin,
    change,
    importing,
    on_change,
    query,
    register,
    top,
    watch,
)
from kvstore.cli.commands.service.group import service

__all__ = (
    "change",
    "admin",
    "importing",
    "query",
    "on_change",
    "register",
    "service",
    "top",
    "watch",
)
