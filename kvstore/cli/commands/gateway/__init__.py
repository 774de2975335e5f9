"""The `gateway` commands. Importing a submodule registers its commands."""

from kvstore.cli.commands.gateway import apply, key, plan, run, usage
from kvstore.cli.commands.gateway.group import gateway

__all__ = ("apply", "gateway", "key", "plan", "run", "usage")
