"""The parts of an audit event, and their JSON encoding."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from json.encoder import encode_basestring_ascii
from typing import Any, Final

from kvstore import errors
from kvstore.errors import Code, EtcdError
from kvstore.extensions.audit.settings import DENIED

OK: Final = "ok"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"

Actor = tuple[str, str, str, str]
"""The API, the client's address in gRPC's format, the user, and the authentication method."""
Fields = dict[str, Any]
"""What an event concerns: names and numbers, never stored values or credentials."""

_TEXT_MAX: Final = 2048
_ITEMS_MAX: Final = 256
_DENIAL_CODES: Final = (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
_DENIAL_MESSAGES: Final = (
    errors.AUTH_FAILED.message,
    errors.AUTH_OLD_REVISION.message,
    errors.INVALID_AUTH_TOKEN.message,
    errors.PERMISSION_DENIED.message,
    errors.USER_EMPTY.message,
)
"""Some APIs report these with another status code, or with a prefix."""
_FIXED_MESSAGES: Final = frozenset(
    each.message for each in vars(errors).values() if isinstance(each, EtcdError)
)


def is_denial(error: EtcdError) -> bool:
    """Returns whether an error reports missing or insufficient credentials."""
    return error.code in _DENIAL_CODES or error.message.endswith(_DENIAL_MESSAGES)


def result_of(error: EtcdError) -> str:
    """Returns the result of a request that ended with `error`."""
    if is_denial(error):
        return DENIED
    # A stopping member also aborts requests that it has already proposed.
    interrupted = error.code in (Code.CANCELLED, Code.DEADLINE_EXCEEDED) or error == errors.STOPPED
    return UNKNOWN if interrupted or not error.outcome_known else FAILED


def error_text(error: EtcdError) -> str:
    """Returns the message if it is a constant, or else the code: messages can quote requests."""
    return error.message if error.message in _FIXED_MESSAGES else error.code.name


def encode_fields(fields: Fields) -> str:
    """Returns the fields as JSON members in ASCII, each with a leading comma."""
    text = ""
    for name, value in fields.items():
        if type(value) is int:
            text += f',"{name}":{value}'
        elif type(value) is list and len(value) > _ITEMS_MAX:
            omitted = len(value) - _ITEMS_MAX
            text += f',"{name}":{_encode(value[:_ITEMS_MAX])},"{name}_omitted":{omitted}'
        else:
            text += f',"{name}":{_encode(value)}'
    return text


def encode_key(key: bytes) -> str:
    """Returns a key as a JSON string. Bytes that are not UTF-8 become escape sequences."""
    if len(key) > _TEXT_MAX:
        key = key[:_TEXT_MAX] + "…".encode()
    return encode_basestring_ascii(key.decode("utf-8", "backslashreplace"))


def encode_keys(keys: Sequence[bytes]) -> Iterable[str]:
    """Like `encode_key` for each key, but faster for typical keys."""
    if max(map(len, keys)) <= _TEXT_MAX and b"".join(keys).isascii():
        return map(encode_basestring_ascii, map(bytes.decode, keys))
    return map(encode_key, keys)


def _encode(value: Any) -> str:
    if type(value) is bytes:
        return encode_key(value)
    if isinstance(value, str):
        return encode_basestring_ascii(
            value if len(value) <= _TEXT_MAX else value[:_TEXT_MAX] + "…"
        )
    if isinstance(value, list):
        return f"[{','.join(map(_encode, value))}]"
    if isinstance(value, dict):
        return f"{{{encode_fields(value)[1:]}}}"
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(int(value))
