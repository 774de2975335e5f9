"""The `service` commands. Importing a submodule registers its commands."""

from kvstore.cli.commands.service import (
    change,
    govern,
    importing,
    look,
    reacting,
    register,
    top,
    watch,
)
from kvstore.cli.commands.service.group import service

__all__ = (
    "change",
    "govern",
    "importing",
    "look",
    "reacting",
    "register",
    "service",
    "top",
    "watch",
)
