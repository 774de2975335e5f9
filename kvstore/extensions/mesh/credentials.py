"""Names of the certificates and CA bundles that proxies keep under `--credentials`.

A credential belongs to a namespace, and is the directory `NAMESPACE/NAME`. A namespace can use no
private key outside its own directories, whether in a directory `NAME` at the top (the flat layout)
or at another path. `Credential.is_confined` has the exceptions.

Members and agents both use this module, so they agree on what a reference means.
"""

from __future__ import annotations

import re
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from kvstore.extensions.mesh.names import ROOT_NAMESPACE

_DIRECTORY_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_NAMESPACED: Final = "namespaced"
"""The first part of an SDS name that an agent serves."""


def is_directory_name(name: str) -> bool:
    """Whether a name is one path component that cannot lead out of its parent directory."""
    return _DIRECTORY_NAME.fullmatch(name) is not None


class CredentialUse(StrEnum):
    """What a reference needs from a credential."""

    CERTIFICATE = "certificate"
    """A listener's certificate and key."""
    CLIENT_CERTIFICATE = "client-certificate"
    """A certificate and key for backends. Nothing replaces them if they are missing."""
    CA = "ca"
    ISTIO_CA = "istio-ca"
    """A CA bundle for which `NAME-cacert` takes precedence over `NAME`, as in Istio."""

    @property
    def is_ca(self) -> bool:
        """Whether the reference needs a CA bundle, not a certificate and key."""
        return self in (CredentialUse.CA, CredentialUse.ISTIO_CA)


class Credential(NamedTuple):
    """A reference to a credential, by name or by file paths."""

    use: CredentialUse
    namespace: str
    name: str = ""
    files: tuple[str, ...] = ()
    """Instead of a name: the certificate and the key, or the CA bundle and an optional CRL."""

    def __str__(self) -> str:
        if self.files:
            return self.files[0]
        return f"{self.namespace}/{self.name}" if self.namespace else self.name

    def is_confined(self, gateway_namespace: str) -> bool:
        """Returns whether the reference may lead only into its namespace's directories.

        CA bundles are not secret. The other keys on a host are for those who operate the mesh, or
        the gateway. `gateway_namespace` is empty for a sidecar, whose host runs other workloads.
        """
        return not self.use.is_ca and self.namespace not in ("", ROOT_NAMESPACE, gateway_namespace)

    def may_use_files(self, root: str, gateway_namespace: str = "") -> bool:
        """Returns whether the namespace may name these paths. `root` is `--credentials`, if set."""
        if not self.is_confined(gateway_namespace):
            return True
        return all(
            root
            and path.parent.parent == PurePosixPath(root, self.namespace)
            and is_directory_name(path.parent.name)
            for path in map(PurePosixPath, self.files)
        )

    def directories(self, gateway_namespace: str) -> tuple[str, ...]:
        """Returns the directories that may hold the credential, in order of precedence."""
        if not is_directory_name(self.name):
            return ()
        flat = (f"{self.name}-cacert", self.name) if self.use.is_ca else (self.name,)
        if not is_directory_name(self.namespace):
            return flat
        # A ReferenceGrant for NAME does not cover NAME-cacert.
        own = (self.name,) if self.use is CredentialUse.CA else flat
        shared = () if self.is_confined(gateway_namespace) else flat
        return (*(f"{self.namespace}/{name}" for name in own), *shared)

    @property
    def sds_name(self) -> str:
        """The name under which Envoy requests the credential from its agent."""
        parts = (self.use, self.namespace, *(self.files or (self.name,)))
        return "|".join((_NAMESPACED, *(quote(part, errors="replace") for part in parts)))

    @property
    def paths_sds_name(self) -> str:
        """The name under which an Envoy without an agent requests the paths from a member."""
        kind = "authorities" if self.use.is_ca else CredentialUse.CERTIFICATE
        return "|".join((kind, *self.files))

    @classmethod
    def from_sds_name(cls, text: str) -> Credential:
        """Parses an `sds_name`. Raises ValueError."""
        kind, word, namespace, *parts = map(unquote, text.split("|"))
        use = CredentialUse(word)
        if kind != _NAMESPACED or len(parts) not in (1, 2):
            raise ValueError(f"invalid secret name {text!r:.100}")
        return (
            cls(use, namespace, parts[0]) if len(parts) == 1 else cls(use, namespace, "", (*parts,))
        )
