"""The directory tree of the virtual disk, in its visible and durable versions.

Creates, renames and unlinks are visible immediately. They survive a power loss only if the
directory was synced afterward or the crash policy retains them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.sim.prng import Prng
from tests.sim.storage.virtual_file import CrashPolicy, Inode, surviving_changes

__all__ = ("DirectoryTree",)

Node = Inode | None
"""A file, or None for a directory."""
Tree = dict[str, dict[str, Node]]
_ROOTS = ("/", ".")


class _Change(NamedTuple):
    kind: str
    directory: str
    name: str
    target: str = ""
    inode: Node = None


class DirectoryTree:
    """The directory tree of one disk."""

    def __init__(self) -> None:
        self._visible: Tree = {root: {} for root in _ROOTS}
        self._durable: Tree = {root: {} for root in _ROOTS}
        self._pending: list[_Change] = []

    def copy(self, clone_of: Callable[[Inode], Inode]) -> DirectoryTree:
        """Returns a copy of the tree that refers to the files of a copied disk."""

        def clone(tree: Tree) -> Tree:
            return {
                directory: {
                    name: None if node is None else clone_of(node) for name, node in names.items()
                }
                for directory, names in tree.items()
            }

        names = DirectoryTree()
        names._visible, names._durable = clone(self._visible), clone(self._durable)
        names._pending = [
            change if change.inode is None else change._replace(inode=clone_of(change.inode))
            for change in self._pending
        ]
        return names

    def find(self, path: Path, *, durable: bool = False) -> Inode | None:
        """Returns the file at `path`, if any."""
        tree = self._durable if durable else self._visible
        return tree.get(str(path.parent), {}).get(path.name)

    def exists(self, path: Path, *, durable: bool = False) -> bool:
        """Returns whether a file or directory exists at `path`."""
        tree = self._durable if durable else self._visible
        return str(path) in tree or path.name in tree.get(str(path.parent), {})

    def list(self, directory: Path, *, durable: bool = False) -> list[str]:
        """Returns the sorted names in a directory."""
        tree = self._durable if durable else self._visible
        return sorted(tree.get(str(directory), {}))

    def files(self) -> Iterator[Inode]:
        """Returns an iterator over the distinct visible files."""
        seen: dict[int, Inode] = {}
        for names in self._visible.values():
            for node in names.values():
                if node is not None:
                    seen[node.number] = node
        return iter(seen.values())

    def paths(self) -> Iterator[tuple[str, Inode]]:
        """Yields every visible (path, file) in path order."""
        for directory in sorted(self._visible):
            for name in sorted(self._visible[directory]):
                node = self._visible[directory][name]
                if node is not None:
                    yield f"{directory.rstrip('/')}/{name}", node

    def pending(self) -> list[str]:
        """Describes the unsynced changes, for comparing disks."""
        return [
            f"{change.kind} {change.directory}/{change.name} {change.target} "
            f"{change.inode.number if change.inode else 0}"
            for change in self._pending
        ]

    def link(self, path: Path, node: Node) -> None:
        """Creates a file, or a directory if `node` is None."""
        assert str(path.parent) in self._visible, f"directory {path.parent} does not exist"
        self._change(_Change("link", str(path.parent), path.name, inode=node))

    def rename(self, source: Path, target: Path) -> None:
        """Moves a file within its directory."""
        assert source.parent == target.parent, "cannot rename across directories"
        self._change(_Change("rename", str(source.parent), source.name, target.name))

    def unlink(self, path: Path) -> None:
        """Removes a file's name."""
        self._change(_Change("unlink", str(path.parent), path.name))

    def sync(self, directory: Path) -> None:
        """Makes the names in one directory durable."""
        target = str(directory)
        left = []
        for change in self._pending:
            if change.directory == target:
                _apply(self._durable, change)
            else:
                left.append(change)
        self._pending = left

    def power_loss(self, policy: CrashPolicy, prng: Prng, fired: Counter[str]) -> None:
        """Retains the durable names and the unsynced changes that `policy` keeps."""
        if self._pending:
            surviving = surviving_changes(self._pending, policy, prng)
            fired["name change lost"] += len(self._pending) - len(surviving)
            for change in surviving:
                _apply(self._durable, change)
            self._pending = []
        reached = list(_ROOTS)
        for directory in reached:
            names = self._durable[directory]
            reached += [_below(directory, name) for name, node in names.items() if node is None]
        self._durable = {directory: self._durable[directory] for directory in reached}
        self._visible = {directory: names.copy() for directory, names in self._durable.items()}

    def _change(self, change: _Change) -> None:
        _apply(self._visible, change)
        self._pending.append(change)


def _apply(tree: Tree, change: _Change) -> None:
    names = tree.setdefault(change.directory, {})
    if change.kind == "link":
        names[change.name] = change.inode
        if change.inode is None:
            tree.setdefault(_below(change.directory, change.name), {})
    elif change.kind == "unlink":
        names.pop(change.name, None)
    elif change.name in names:
        names[change.target] = names.pop(change.name)


def _below(directory: str, name: str) -> str:
    return str(Path(directory) / name)
