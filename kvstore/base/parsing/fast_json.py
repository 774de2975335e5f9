"""Parses and serializes JSON with orjson, which is several times as fast as the standard library.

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
_CANONICAL: Final = json.JSONEncoder(
    check_circular=False, ensure_ascii=False, sort_keys=True, separators=(",", ":")
)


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


def dumps(value: Any, untyped: object, errors: str = "strict") -> bytes:
    """Serializes a value for storage: compact, with sorted keys, and in UTF-8.

    Returns the bytes that `json` produces, and raises what it raises, because members of all
    versions must store equal values alike. `untyped` has the parts of `value` that may contain a
    float. `errors` handles unpaired surrogates, as in `str.encode`.
    """
    try:
        encoded = orjson.dumps(value, option=orjson.OPT_SORT_KEYS)
        if not _has_float(untyped):  # orjson formats exponents and NaN differently.
            return encoded
    except orjson.JSONEncodeError:
        pass
    return _CANONICAL.encode(value).encode("utf-8", errors)


def _has_float(value: object) -> bool:
    """Searches a value that orjson has accepted, which limits its depth."""
    if isinstance(value, dict):
        for item in value.values():
            if not isinstance(item, str) and _has_float(item):
                return True
    elif isinstance(value, (list, tuple)):
        for item in value:
            if not isinstance(item, str) and _has_float(item):
                return True
    return isinstance(value, float)


def _has_long_number(data: bytes) -> bool:
    """Returns whether there are enough consecutive digits to exceed 64 bits, even in a string."""
    return data.translate(_DIGITS_TO_ZEROS).find(_LONG_NUMBER) >= 0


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
