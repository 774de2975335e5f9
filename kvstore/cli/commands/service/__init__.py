"""The `service` commands. The group imports a submodule when it needs its commands."""

from typing import TYPE_CHECKING, Any

from kvstore.cli.commands.service.group import service
from kvstore.client import lazy

if TYPE_CHECKING:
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


def __getattr__(name: str) -> Any:
    return lazy.find(__name__, name)
