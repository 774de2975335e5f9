"""The `mesh` commands. Importing a submodule registers its commands."""

from kvstore.extensions.mesh.cli.mesh import apply, bootstrap, ca, identity, query, top, wait
from kvstore.extensions.mesh.cli.mesh.group import mesh

__all__ = ("ca", "bootstrap", "apply", "identity", "query", "mesh", "top", "wait")
