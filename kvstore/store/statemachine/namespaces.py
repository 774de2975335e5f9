"""Which keys belong to a namespace.

Grants and quotas of namespaces are enforced when an entry is applied, so these rules decide the
outcome of entries. **Changing them requires a feature.** That is why mesh resources are matched by
a pattern and not by a list: a kind that a later version adds belongs to its namespace on every
member.
"""

from __future__ import annotations

from typing import Final

DATA_ROOT: Final = b"/namespaces/"
"""A namespace's own keys are under this prefix, followed by its name and a slash."""
SERVICES_ROOT: Final = b"/kvstore/services/"
MESH_ROOT: Final = b"/kvstore/mesh/"
"""A resource's key continues with its kind, its namespace and its name."""
DECLARATIONS_ROOT: Final = b"/kvstore/namespaces/"

ROOTS: Final = (
    b"/kvstore/figures/namespaces/",
    b"/kvstore/guards/",
    b"/kvstore/secrets/",
    SERVICES_ROOT,
    b"/kvstore/settings/",
    DATA_ROOT,
)
"""The sorted prefixes that are directly followed by a namespace and a slash."""

ADMIN_KINDS: Final = frozenset((b"namespace",))
"""The mesh kinds that a namespace's grant does not make writable. Gateways select namespaces by the
labels of a Namespace."""

_NAME_BYTES_MAX: Final = 63
_NAME_CHARACTERS: Final = b"abcdefghijklmnopqrstuvwxyz0123456789-"


def is_name(name: bytes) -> bool:
    """Returns whether a name is a DNS label in lowercase."""
    return (
        0 < len(name) <= _NAME_BYTES_MAX
        and not name.strip(_NAME_CHARACTERS)
        and name == name.strip(b"-")
    )


def prefixes_of(namespace: bytes) -> list[bytes]:
    """Returns the prefixes of a namespace, except those of its mesh resources."""
    return [root + namespace + b"/" for root in ROOTS]


def end_of(prefix: bytes) -> bytes:
    """Returns the first key after all keys with a prefix that ends in a slash."""
    return prefix[:-1] + b"0"  # "0" is the byte after "/"


def locate(key: bytes) -> tuple[bytes, bytes]:
    """Returns the part of a key before its namespace, and that namespace, which may be an invalid
    name. Both are empty for a key outside all namespaces."""
    start = _root_length(key)
    end = key.find(b"/", start) if start else -1
    return (b"", b"") if end <= start else (key[:start], key[start:end])


def _root_length(key: bytes) -> int:
    if key.startswith(DATA_ROOT):
        return len(DATA_ROOT)
    if not key.startswith(b"/kvstore/"):
        return 0
    if key.startswith(MESH_ROOT):
        return key.find(b"/", len(MESH_ROOT)) + 1
    for root in ROOTS:
        if key.startswith(root):
            return len(root)
    return 0
