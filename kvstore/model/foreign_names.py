"""Maps Consul and Eureka names to names that are valid in the registry.

A service name must be a DNS label, because DNS names, certificates and proxy configuration are
derived from it. Consul and Eureka accept almost any string, so their front ends convert names with
`label_of` and IDs with `id_of`, and store the original in the instance to return it to their
clients. Names with the same label, such as `Web_App` and `web-app`, are the same service.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

from kvstore.model.limits import INSTANCE_ID_CHARS_MAX, LABEL_CHARS_MAX, TEXT_CHARS_MAX
from kvstore.model.names import is_instance_id, is_label

_LABEL_HASH_CHARS: Final = 8
_ID_HASH_CHARS: Final = 16
_LABEL_START: Final = re.compile(rf"(?s)([a-z0-9].{{0,{LABEL_CHARS_MAX - 1}}})[^a-z0-9]*+(.)?")
_NOT_IN_LABELS: Final = re.compile(r"[^a-z0-9-]")
_NOT_IN_IDS: Final = re.compile(r"[^A-Za-z0-9._:-]+")


def label_of(original: str) -> str:
    """Converts a name to a DNS label: lowercase, with a hyphen for each character that is not a
    letter or digit.

    If the result is too long or empty, a hash of the full name is appended.
    """
    if is_label(original):
        return original
    # Only the start of a long name is converted, and one more character if any would remain.
    found = _LABEL_START.search(original.lower())
    label = _NOT_IN_LABELS.sub("-", "".join(found.groups("")) if found else "").rstrip("-")
    if label and len(label) <= LABEL_CHARS_MAX:
        return label
    sanitized = label[: LABEL_CHARS_MAX - _LABEL_HASH_CHARS - 1].rstrip("-")
    return f"{sanitized or 'x'}-{_hash(original, _LABEL_HASH_CHARS)}"


def id_of(original: str) -> str:
    """Converts a string to an instance ID. An invalid ID is sanitized and gets a hash of the
    original appended, so that distinct instances stay distinct."""
    if is_instance_id(original):
        return original
    sanitized = _NOT_IN_IDS.sub("-", original, INSTANCE_ID_CHARS_MAX)  # the rest is truncated
    sanitized = sanitized[: INSTANCE_ID_CHARS_MAX - _ID_HASH_CHARS - 1].strip("-")
    return f"{sanitized or 'x'}-{_hash(original, _ID_HASH_CHARS)}"


def short_text(text: object) -> str:
    """Returns a zone, region or version if it is valid, otherwise "". A longer one remains in the
    metadata."""
    return text if isinstance(text, str) and len(text) <= TEXT_CHARS_MAX else ""


def _hash(text: str, chars: int) -> str:
    return sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:chars]
