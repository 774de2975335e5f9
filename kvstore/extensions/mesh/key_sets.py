"""Rewrites a JSON Web Key Set (JWKS) so that Envoy always accepts it.

Envoy skips an invalid key, but rejects a set that has no valid one. For an inline set it then
rejects the whole listener, and for a fetched one it keeps the previous keys forever. Every set
therefore gets a placeholder key that is valid for Envoy and verifies no signature.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

_PLACEHOLDER: Final = {"kty": "OKP", "crv": "Ed25519", "kid": "no-key", "x": "Ag" + "A" * 41}
"""Encodes y = 2, for which the curve has no point."""
_MEMBERS: Final = ("kty", "kid", "alg", "crv", "n", "e", "x", "y", "k")
"""The members that Envoy reads. Others could only make its JSON parser fail."""
_TYPES: Final = {
    "RSA": (("n", "e"), ("RS", "PS")),
    "EC": (("x", "y"), ("ES",)),
    "OKP": (("x",), ("EdDSA",)),
    "oct": (("k",), ("HS",)),
}
"""The required members and the algorithm prefixes of each key type."""
_BASE64URL: Final = re.compile(r"[\w\s-]+={0,2}\s*", re.ASCII)


def is_usable_key(key: object) -> bool:
    """Whether a key has the members that verifying a signature needs. Envoy checks their values."""
    members = _members(key)
    if members.get("kty") not in _TYPES:
        return False
    required, algorithms = _TYPES[members["kty"]]
    algorithm = members.get("alg", "")
    return (not algorithm or algorithm.startswith(algorithms)) and all(
        _BASE64URL.fullmatch(members.get(name, "")) for name in required
    )


def encode_key_set(keys: Iterable[object]) -> str:
    """Returns a set with the usable ones of these keys, and the placeholder."""
    usable = [_members(each) for each in keys if is_usable_key(each)]
    return json.dumps({"keys": [*usable, _PLACEHOLDER]}, separators=(",", ":"))


def _members(key: Any) -> dict[str, str]:
    if not isinstance(key, Mapping):
        return {}
    strings = ((name, key[name]) for name in _MEMBERS if isinstance(key.get(name), str))
    # JSON can hold half of a surrogate pair, which Envoy's parser rejects.
    return {name: text.encode(errors="replace").decode() for name, text in strings}


NO_KEYS: Final = encode_key_set(())
"""A set that replaces Envoy's cached keys and verifies no token."""
