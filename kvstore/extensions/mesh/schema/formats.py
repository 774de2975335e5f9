"""Validation of strings that Envoy interprets: regular expressions and header values.

Envoy rejects a whole route configuration because of one invalid expression or unknown command
operator, so regular expressions are compiled with RE2, the engine that Envoy uses. Header values
may contain command operators between percent signs. Only safe operators are allowed, because some
would expose the environment and files of the proxy's host.
"""

from __future__ import annotations

import re
from typing import Final

REGEX_CHARS_MAX: Final = 1_024
REGEX_STEPS_MAX: Final = 32_768
"""Istio's limit for `re2.max_program_size.error_level`. Envoy's default is 100, so the bootstrap
must raise it."""


_DOWNSTREAM = "REMOTE_ADDRESS REMOTE_ADDRESS_WITHOUT_PORT REMOTE_PORT LOCAL_ADDRESS \
LOCAL_ADDRESS_WITHOUT_PORT LOCAL_PORT LOCAL_URI_SAN DIRECT_REMOTE_ADDRESS \
DIRECT_REMOTE_ADDRESS_WITHOUT_PORT PEER_CERT PEER_CERT_V_START PEER_CERT_V_END PEER_SUBJECT \
PEER_ISSUER PEER_SERIAL PEER_URI_SAN PEER_FINGERPRINT_1 PEER_FINGERPRINT_256 TLS_CIPHER TLS_VERSION"
_OTHERS = "PROTOCOL START_TIME HOSTNAME REQUESTED_SERVER_NAME ROUTE_NAME CONNECTION_ID \
BYTES_RECEIVED RESPONSE_CODE RESPONSE_CODE_DETAILS RESPONSE_FLAGS UPSTREAM_HOST UPSTREAM_CLUSTER \
UPSTREAM_REMOTE_ADDRESS UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT"
OPERATORS: Final = (
    *(f"DOWNSTREAM_{operator}" for operator in _DOWNSTREAM.split()),
    *_OTHERS.split(),
)
"""Allowed command operators that take no argument."""

_HEADER: Final = r":?[A-Za-z0-9!#$&'*+.^_`|~-]+"
_WITH_NAME: Final = re.compile(rf"(REQ|RESP)\({_HEADER}(\?{_HEADER})?\)(:[0-9]{{1,5}})?")
_TIME_LINE_BREAK: Final = re.compile(r"%[-_0^#]*[0-9]*[EO]?n")
_TIME: Final = re.compile(r"START_TIME\([^()\x00-\x1f]*\)")


def check_format(text: str) -> str:
    """Validates and returns a header value in Envoy's format syntax. Raises `ValueError`."""
    if re.search(r"[\x00-\x1f\x7f]", text):
        raise ValueError("value must not contain line breaks or other control characters")
    at = text.find("%")
    while at >= 0:
        end = at + 2 if text.startswith("%%", at) else _end_of_operator(text, at + 1)
        at = text.find("%", end)
    return text


def _end_of_operator(text: str, start: int) -> int:
    """Returns the index after the percent sign that closes a command operator."""
    match = _TIME.match(text, start) or _WITH_NAME.match(text, start)
    end = match.end() if match else text.find("%", start)
    if end < 0 or text[end : end + 1] != "%":
        raise ValueError(f"unmatched percent sign in {text:.80}; use %% for a literal percent sign")
    operator = text[start:end]
    if operator.startswith("START_TIME(") and _TIME_LINE_BREAK.search(operator):
        raise ValueError("time format must not contain %n, which is a line break")
    if not match and operator not in OPERATORS:
        raise ValueError(
            f"unsupported variable %{operator:.60}%; supported variables include %REQ(name)%, "
            f"%RESP(name)%, {', '.join(f'%{each}%' for each in OPERATORS[:3])}; use %% for a "
            "literal percent sign"
        )
    return end + 1


_HINTS: Final = (
    (
        re.compile(r"\(\?<?[=!]"),
        "RE2 does not support lookahead or lookbehind: (?=, (?!, (?<=, (?<!",
    ),
    (re.compile(r"\\[1-9]"), "RE2 does not support backreferences"),
)
"""Hints for constructs that other engines support and RE2 does not."""


def check_regex(pattern: str) -> int:
    """Returns the number of capture groups in a regular expression. Raises `ValueError` with RE2's
    message."""
    if not pattern:
        raise ValueError("regular expression must not be empty")
    if len(pattern) > REGEX_CHARS_MAX:
        raise ValueError(
            f"regular expression is too long: {len(pattern)} characters (maximum {REGEX_CHARS_MAX})"
        )
    import re2  # imported lazily: most resources have no regular expression

    options, latin1 = re2.Options(), re2.Options()
    options.log_errors = latin1.log_errors = False
    latin1.encoding = re2.Options.Encoding.LATIN1
    try:
        re2.compile(pattern.encode(), latin1)  # Envoy matches bytes, so it rejects \x{100}.
        compiled = re2.compile(pattern, options)
    except re2.error as error:
        message = error.args[0].decode(errors="replace")
        reason = next((hint for match, hint in _HINTS if match.search(message)), message)
        raise ValueError(f"invalid regular expression {pattern:.100}: {reason}") from None
    if compiled.programsize > REGEX_STEPS_MAX:
        raise ValueError(
            f"invalid regular expression {pattern:.100}: too large for Envoy when its repetitions "
            "are expanded"
        )
    return int(compiled.groups)


def check_substitution(text: str, groups: int) -> None:
    r"""Validates a substitution string, in which `\1` refers to a capture group. Raises
    `ValueError`."""
    for match in re.finditer(r"\\(.?)", text, re.DOTALL):
        if match[1] == "\\":
            continue
        if not match[1].isdigit() or not match[1].isascii():
            raise ValueError(
                f"invalid substitution {text:.100}: a backslash must be followed by a digit or "
                "another backslash"
            )
        if int(match[1]) > groups:
            raise ValueError(
                f"invalid substitution {text:.100}: no group {match[0]}; the expression has "
                f"{groups} group(s)"
            )
