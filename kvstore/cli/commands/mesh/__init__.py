"""`mesh`: policies for calls between services, and who they are; each module adds commands."""

from kvstore.cli.commands.mesh import authority, bootstrap, change, identity, look, top, wait
from kvstore.cli.commands.mesh.group import mesh

__all__ = ("authority", "bootstrap", "change", "identity", "look", "mesh", "top", "wait")
