"""Finds credentials in a gateway's `--credentials` directory, and at the paths that resources name.

    shop/web/tls.crt, shop/web/tls.key    the certificate `web` of the namespace `shop`
    shop/web/ca.crt, shop/web/ca.crl      its CA bundle, and an optional revocation list
    web/...                               the flat layout, whose keys are not for other namespaces

All methods block on the file system, and only one may run at a time.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from kvstore.extensions.mesh.agent.gateway.credential_files import CredentialFiles
from kvstore.extensions.mesh.credentials import Credential, CredentialUse, is_directory_name
from kvstore.extensions.mesh.gateway_reports import not_found, not_permitted

_CERTIFICATE, _KEY, _CA, _CRL = "tls.crt", "tls.key", "ca.crt", "ca.crl"
type _Key = tuple[CredentialUse, Path, Path | None]


class CredentialStore:
    """The credentials on one gateway's host."""

    def __init__(self, root: Path | None, namespace: str) -> None:
        """`namespace` is that of the gateway."""
        self._root: Final = root
        self._namespace: Final = namespace
        self._files: dict[_Key, CredentialFiles] = {}
        self._used: set[_Key] = set()

    def directory_of(self, credential: Credential) -> str:
        """Returns the directory that a name resolves to, or an empty string."""
        directories = credential.directories(self._namespace)
        return next((it for it in directories if self._holds(it, credential.use)), "")

    def load(self, credential: Credential) -> CredentialFiles:
        """Returns the current files of a credential. Raises LookupError if there are none that its
        namespace may use."""
        if not credential.files:
            if directory := self.directory_of(credential):
                return self._in_directory(directory, credential.use)
            raise LookupError(not_found(credential))
        root = os.path.abspath(self._root) if self._root else ""
        if not credential.may_use_files(root, self._namespace):
            raise LookupError(not_permitted(credential))
        first, second = credential.files
        files = self._refreshed((credential.use, Path(first), Path(second) if second else None))
        # After reading, so that a directory that appears in between is seen.
        for path in files.paths:
            if owner := next((it for it in self._owners(path) if it != credential.namespace), ""):
                raise LookupError(f"{path} belongs to the namespace {owner}")
        return files

    def inventory(self, use: CredentialUse) -> dict[str, str]:
        """Returns all directories that hold this kind of credential, with their errors."""
        return {
            each: self._in_directory(each, use).error
            for each in self._directories()
            if self._holds(each, use)
        }

    def evict_unused(self) -> None:
        """Drops the files that were not loaded since the last call."""
        self._files = {key: self._files[key] for key in self._used}
        self._used = set()

    def _holds(self, directory: str, use: CredentialUse) -> bool:
        names = (_CA,) if use.is_ca else (_CERTIFICATE, _KEY)
        root = self._root
        return root is not None and any(os.path.lexists(root / directory / it) for it in names)

    def _in_directory(self, directory: str, use: CredentialUse) -> CredentialFiles:
        assert self._root is not None
        path = self._root / directory
        if not use.is_ca:
            return self._refreshed((use, path / _CERTIFICATE, path / _KEY))
        crl = path / _CRL if os.path.exists(path / _CRL) else None
        return self._refreshed((CredentialUse.CA, path / _CA, crl))

    def _refreshed(self, key: _Key) -> CredentialFiles:
        if key not in self._files:
            self._files[key] = CredentialFiles(*key)
        self._used.add(key)
        self._files[key].refresh()
        return self._files[key]

    def _directories(self) -> Iterator[str]:
        root = self._root
        if root is not None:
            for top in _subdirectories(root):
                yield top
                yield from (f"{top}/{name}" for name in _subdirectories(root / top))

    def _owners(self, path: Path) -> Iterator[str]:
        """Yields the namespaces of the credential directories that a path passes through.

        Directories are compared by inode, which sees through `..`, symbolic links and bind mounts.
        """
        if self._root is None or "\0" in str(path):
            return
        ancestors = _inodes((*path.absolute().parents, *Path(os.path.realpath(path)).parents))
        for each in self._directories():
            namespace, is_namespaced, _ = each.partition("/")
            if (
                is_namespaced
                and ancestors & _inodes([self._root / each])
                and any(self._holds(each, use) for use in CredentialUse)
            ):
                yield namespace


def _subdirectories(path: Path) -> list[str]:
    try:
        names = os.listdir(path)
    except OSError:
        return []
    return sorted(it for it in names if is_directory_name(it) and os.path.isdir(path / it))


def _inodes(paths: Iterable[Path]) -> set[tuple[int, int]]:
    inodes = set()
    for path in paths:
        try:
            status = path.stat()
        except OSError:
            continue
        inodes.add((status.st_dev, status.st_ino))
    return inodes
