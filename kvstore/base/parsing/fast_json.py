"""Parses JSON with orjson, in half of the standard library's time.

Equal keys share one string across calls, through a cache of fixed size. Values are not cached.
"""

from __future__ import annotations

import json
from codecs import BOM_UTF8
from typing import Any, Final

import orjson

_INTEGERS: Final = range(-(2**63), 2**64)
"""The integers that orjson parses exactly. It rounds all others to floats."""
_LEVELS_MAX: Final = 1024
"""The depth that orjson accepts. That of `json` depends on the size of the process's stack."""
_DIGITS_TO_ZEROS: Final = bytes.maketrans(b"123456789", b"000000000")
_LONG_NUMBER: Final = b"0" * len(str(2**63))


def loads_input(data: bytes) -> Any:
    """Parses a request. Raises ValueError unless it is standard JSON in UTF-8, without unpaired
    surrogates or integers beyond 64 bits."""
    parsed = orjson.loads(data.removeprefix(BOM_UTF8))
    if _has_long_number(data):
        json.loads(data, parse_int=_check_integer)
    return parsed


def loads(data: bytes, *, strict_unicode: bool = False) -> Any:
    """Parses a stored value. Returns what `json.loads` returns, and raises what it raises.

    Stored values can hold whatever `json` accepts, such as large integers, NaN, unpaired surrogates
    and UTF-16, and members of all versions must agree on their meaning. A value that is nested
    more than 1,024 levels deep therefore raises ValueError on every host.

    With `strict_unicode`, an unpaired surrogate raises `UnicodeEncodeError`.
    """
    if not _has_long_number(data):
        try:
            return orjson.loads(data)
        except orjson.JSONDecodeError:
            pass
    parsed = json.loads(data)
    _check_depth(data)
    if strict_unicode:
        json.dumps(parsed, ensure_ascii=False).encode()
    return parsed


def _has_long_number(data: bytes) -> bool:
    """Returns whether there are enough consecutive digits to exceed 64 bits, even in a string."""
    return _LONG_NUMBER in data.translate(_DIGITS_TO_ZEROS)


def _check_depth(data: bytes) -> None:
    """Checks all levels of valid JSON, including values that a duplicate key replaces."""
    if data.count(b"[") + data.count(b"{") <= _LEVELS_MAX:
        return
    level = [json.loads(data, object_pairs_hook=lambda pairs: [value for _, value in pairs])]
    for _ in range(_LEVELS_MAX):
        level = [item for each in level if type(each) is list for item in each]
    if any(type(each) is list for each in level):
        raise ValueError(f"nested more than {_LEVELS_MAX} levels deep")


def _check_integer(digits: str) -> None:
    if int(digits) not in _INTEGERS:
        raise ValueError(f"integer {digits} does not fit in 64 bits")
