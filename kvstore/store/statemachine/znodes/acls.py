"""Validates and evaluates ACLs with the `world`, `auth`, `digest`, `ip`, `sasl` and `x509` schemes.

Addresses are not parsed with `ipaddress`, whose rules differ between Python versions. All members
must reach the same result.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from kvstore.store.statemachine.znodes.types import OPEN_ACL, Acl, Code, Identity, ZnodeError

ACL_ENTRIES_MAX: Final = 1024
"""The most entries in an ACL after `auth` is expanded. It determines the results of log entries, so
changing it requires a feature gate."""

ACL_ENTRY_WORK: Final = 1024
"""The bytes of data that take about as long to process as one entry."""

GATED_SCHEMES: Final = ("sasl", "x509")
"""The schemes that log entries can use only once the feature `ZOOKEEPER_SECURITY` is enabled."""

_CREATOR_SCHEMES: Final = ("digest", *GATED_SCHEMES)
_SUBJECT_LENGTH_MAX: Final = 4096
_ESCAPE: Final = r'\\(?:[0-9a-f]{2}|[,=+<>#;"\\ \r\n])'
_ATTRIBUTE: Final = (
    r" *(?:CN?|L|ST?|OU?|T|IP|STREET|DC|DNQ|DNQUALIFIER|SURNAME|GIVENNAME|INITIALS|GENERATION|UID"
    r"|EMAIL|EMAILADDRESS|SERIALNUMBER|(?:OID\.)?[0-9]+(?:\.[0-9]+)+) *="
    rf' *(?:"(?:{_ESCAPE}|[^"\\])*" *|#(?:[0-9a-f][0-9a-f])+|(?![ #])(?:{_ESCAPE}|[^,;+<>"\\])*)'
)
_SUBJECT: Final = re.compile(rf"(?ai)(?:{_ATTRIBUTE}(?:[,;+]{_ATTRIBUTE})*)?")
_SASL_NAME: Final = re.compile(r"[^@]*|[^/@]*(?:/[^/@]*)?@[^/@]*")
_DECIMAL: Final = re.compile(r"\+?[0-9]{1,9}")
_HEXTET: Final = re.compile(r"[0-9a-fA-F]{1,4}")


def permits(acl: Sequence[Acl], perms: int, identities: Sequence[Identity]) -> bool:
    """Returns whether an ACL grants any of the bits in `perms`."""
    if acl is OPEN_ACL or any(scheme == "super" for scheme, _ in identities):
        return True
    for granted, scheme, name in acl:
        if not granted & perms:
            continue
        if scheme == "world" and name == "anyone":
            return True
        if scheme in _CREATOR_SCHEMES and (scheme, name) in identities:
            return True
        # As in ZooKeeper, the SASL user named "super" matches every entry of its scheme.
        if scheme == "sasl" and (scheme, "super") in identities:
            return True
        if scheme == "ip" and any(kind == "ip" and _contains(name, ip) for kind, ip in identities):
            return True
    return False


def require(acl: Sequence[Acl], perms: int, identities: Sequence[Identity]) -> None:
    """Raises NO_AUTH unless an ACL grants any of the bits in `perms`."""
    if not permits(acl, perms, identities):
        raise ZnodeError(Code.NO_AUTH)


def resolved(
    acl: tuple[Acl, ...], identities: Sequence[Identity], disabled: Sequence[str] = ()
) -> tuple[Acl, ...]:
    """Returns an ACL without duplicates and with `auth` expanded.

    Raises INVALID_ACL, also for an entry with one of the `disabled` schemes.
    """
    if acl is OPEN_ACL or acl == OPEN_ACL:
        return OPEN_ACL
    entries: list[Acl] = []
    for entry in dict.fromkeys(acl):
        if entry.scheme == "auth":
            added = [
                Acl(entry.perms, *each) for each in identities if each.scheme in _CREATOR_SCHEMES
            ]
        else:
            added = [entry] if entry.scheme not in disabled and _is_valid(entry) else []
        entries += added
        if not added or len(entries) > ACL_ENTRIES_MAX:
            raise ZnodeError(Code.INVALID_ACL)
    if not entries:
        raise ZnodeError(Code.INVALID_ACL)
    return tuple(entries)


def masked(acl: Sequence[Acl]) -> tuple[Acl, ...]:
    """Returns an ACL without its password hashes."""
    return tuple(
        entry._replace(id=entry.id.partition(":")[0] + ":x") if entry.scheme == "digest" else entry
        for entry in acl
    )


def _is_valid(entry: Acl) -> bool:
    if entry.scheme == "digest":
        return entry.id.rstrip(":").count(":") == 1
    if entry.scheme == "ip":
        return _network(entry.id) is not None
    if entry.scheme == "sasl":
        return bool(_SASL_NAME.fullmatch(entry.id))
    if entry.scheme == "x509":
        return len(entry.id) <= _SUBJECT_LENGTH_MAX and bool(_SUBJECT.fullmatch(entry.id))
    return entry.scheme == "world" and entry.id == "anyone"


def _contains(network_text: str, address_text: str) -> bool:
    network = _network(network_text)
    address = _address(address_text.partition("%")[0])
    if network is None or address is None or len(address) != len(network[0]):
        return False
    difference = int.from_bytes(network[0]) ^ int.from_bytes(address)
    return not difference >> (8 * len(address) - network[1])


def _network(text: str) -> tuple[bytes, int] | None:
    """Parses an address with an optional prefix length."""
    host, slash, bits = text.partition("/")
    address = _address(host)
    if address is None:
        return None
    if not slash:
        return address, 8 * len(address)
    valid = _DECIMAL.fullmatch(bits) and int(bits) <= 8 * len(address)
    return (address, int(bits)) if valid else None


def _address(text: str) -> bytes | None:
    if ":" not in text:
        parts = text.split(".")
        if len(parts) == 4 and all(_DECIMAL.fullmatch(part) and int(part) < 256 for part in parts):
            return bytes(map(int, parts))
        return None
    head, gap, tail = text.partition("::")
    left, right = (half.split(":") if half else [] for half in (head, tail))
    missing = 8 - len(left) - len(right)
    if (missing < 1 if gap else missing) or not all(map(_HEXTET.fullmatch, left + right)):
        return None
    return b"".join(int(part, 16).to_bytes(2) for part in left + ["0"] * missing + right)
