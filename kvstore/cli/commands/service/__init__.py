"""The `service` commands. The group imports a submodule when it needs its commands."""

from kvstore.cli.commands.service.group import service

__all__ = ("service",)
