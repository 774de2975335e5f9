"""The `gateway` commands. Importing a submodule registers its commands."""

from kvstore.extensions.mesh.cli.gateway import apply, key, plan, run, usage
from kvstore.extensions.mesh.cli.gateway.group import gateway

__all__ = ("apply", "gateway", "key", "plan", "run", "usage")
