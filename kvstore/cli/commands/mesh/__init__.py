"""The `mesh` commands. Importing a submodule registers its commands."""

from kvstore.cli.commands.mesh import authority, bootstrap, change, identity, look, top, wait
from kvstore.cli.commands.mesh.group import mesh

__all__ = ("authority", "bootstrap", "change", "identity", "look", "mesh", "top", "wait")
