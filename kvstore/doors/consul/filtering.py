"""Compiles `?filter=` expressions into predicates on result rows. Performs no I/O.

    Service.Meta.zone == "a" and (v1 in Service.Tags or not Checks.Status != passing)

A *selector* is a path into a row, validated against a `Fields` schema. A selector that passes
through a list matches any of its elements. Error messages start with the same text as Consul's.

Regular expressions are untrusted, so matching must take bounded time. The engine is RE2, which has
the same syntax as Go and therefore Consul. It does not backtrack, so its running time is
proportional to the input length times the pattern size. That product is limited, because matching
blocks the event loop.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple, TypeAlias

import re2

from kvstore.doors.http.door import Refusal

__all__ = (
    "CATALOG_SERVICE",
    "CHECKS",
    "HEALTH_SERVICE",
    "NODES",
    "SERVICES",
    "SERVICE_NAMES",
    "BadPattern",
    "Fields",
    "Pattern",
    "Test",
    "read_filter",
)

Test: TypeAlias = Callable[[Any], bool]
"""Returns whether a row matches."""

TEXT: Final = "text"
NUMBER: Final = "number"
TRUTH: Final = "truth"
TEXTS: Final = "texts"
"""A list of strings."""
TEXT_MAP: Final = "map"
_LEFT_OUT: Final[Mapping[str, Any]] = {TEXT: "", NUMBER: 0, TRUTH: False}
"""Zero values, which rows may omit."""


class _Rows:
    """A list of objects."""

    def __init__(self, fields: Fields) -> None:
        self.fields = fields


Fields: TypeAlias = "Mapping[str, str | Fields | _Rows]"
"""Schema of a row. `{"*": …}` describes an object with arbitrary keys."""

_PLACES: Final[Fields] = {"*": {"Address": TEXT, "Port": NUMBER}}
_PORTS: Final = _Rows({"Name": TEXT, "Port": NUMBER, "Default": TRUTH})
_CONNECT: Final[Fields] = {"Native": TRUTH}
_PROXY: Final[Fields] = {
    "DestinationServiceName": TEXT,
    "DestinationServiceID": TEXT,
    "LocalServiceAddress": TEXT,
    "LocalServicePort": NUMBER,
    "Mode": TEXT,
    "MeshGateway": {"Mode": TEXT},
}
_NODE: Final[Fields] = {
    "ID": TEXT,
    "Node": TEXT,
    "Address": TEXT,
    "Datacenter": TEXT,
    "TaggedAddresses": TEXT_MAP,
    "Meta": TEXT_MAP,
}
_SERVICE: Final[Fields] = {
    "Kind": TEXT,
    "ID": TEXT,
    "Service": TEXT,
    "Tags": TEXTS,
    "Address": TEXT,
    "TaggedAddresses": _PLACES,
    "Meta": TEXT_MAP,
    "Port": NUMBER,
    "Ports": _PORTS,
    "SocketPath": TEXT,
    "Weights": {"Passing": NUMBER, "Warning": NUMBER},
    "EnableTagOverride": TRUTH,
    "Proxy": _PROXY,
    "Connect": _CONNECT,
}
_CHECK: Final[Fields] = {
    "Node": TEXT,
    "CheckID": TEXT,
    "Name": TEXT,
    "Status": TEXT,
    "Notes": TEXT,
    "Output": TEXT,
    "ServiceID": TEXT,
    "ServiceName": TEXT,
    "ServiceTags": TEXTS,
    "Type": TEXT,
}

HEALTH_SERVICE: Final[Fields] = {"Node": _NODE, "Service": _SERVICE, "Checks": _Rows(_CHECK)}
SERVICES: Final[Fields] = _SERVICE
CHECKS: Final[Fields] = _CHECK
NODES: Final[Fields] = _NODE
CATALOG_SERVICE: Final[Fields] = {
    **{name: kind for name, kind in _NODE.items() if name != "Meta"},
    "NodeMeta": TEXT_MAP,
    "ServiceKind": TEXT,
    "ServiceID": TEXT,
    "ServiceName": TEXT,
    "ServiceTags": TEXTS,
    "ServiceAddress": TEXT,
    "ServiceTaggedAddresses": _PLACES,
    "ServiceWeights": {"Passing": NUMBER, "Warning": NUMBER},
    "ServiceMeta": TEXT_MAP,
    "ServicePort": NUMBER,
    "ServicePorts": _PORTS,
    "ServiceSocketPath": TEXT,
    "ServiceEnableTagOverride": TRUTH,
    "ServiceProxy": _PROXY,
    "ServiceConnect": _CONNECT,
}
SERVICE_NAMES: Final = CATALOG_SERVICE
"""A service name is listed if any of its instances matches."""

_CHARS_MAX: Final = 4_096
_DEPTH_MAX: Final = 50
_PATTERNS_MAX: Final = 8
"""Maximum number of regular expressions per filter. Each can take a few milliseconds per row."""
_TOKEN: Final = re.compile(
    r"""\s*(?:
        (?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`)
      | (?P<number>-?[0-9]+(?:\.[0-9]+)?(?![\w.-]))
      | (?P<word>[A-Za-z][A-Za-z0-9_]*)
      | (?P<sign>==|!=|[().\[\]])
      | (?P<end>$)
    )""",
    re.VERBOSE | re.DOTALL,
)


class _Token(NamedTuple):
    kind: str
    text: str
    at: int


class _Bad(Exception):  # noqa: N818
    """The filter expression is invalid."""


def read_filter(text: str, fields: Fields) -> Test | None:
    """Compiles a filter into a predicate, or returns None if it is empty. Raises `Refusal`."""
    if not text.strip():
        return None
    try:
        if len(text) > _CHARS_MAX:
            raise _Bad(f"filter is too long: {len(text)} characters (limit {_CHARS_MAX})")
        return _Reader(_tokens(text), fields).read()
    except _Bad as error:
        raise _refused(str(error)) from None


def _refused(text: str) -> Refusal:
    return Refusal(
        HTTPStatus.INTERNAL_SERVER_ERROR, f"Failed to create boolean expression evaluator: {text}"
    )


def _tokens(text: str) -> list[_Token]:
    found = []
    at = 0
    while True:
        match = _TOKEN.match(text, at)
        if match is None:
            at += len(text[at:]) - len(text[at:].lstrip())
            raise _Bad(f"1:{at + 1} ({at}): no match found at {text[at : at + 20]!r}")
        kind = str(match.lastgroup)
        found.append(_Token(kind, match[kind], match.start(kind)))
        if kind == "end":
            return found
        at = match.end()


class _Reader:
    """Recursive descent parser for one filter expression."""

    def __init__(self, tokens: list[_Token], fields: Fields) -> None:
        self._tokens = tokens
        self._fields = fields
        self._number = 0
        self._depth = 0
        self._patterns = 0

    def read(self) -> Test:
        test = self._either()
        if self._next.kind != "end":
            raise self._unexpected("and, or, or end of input")
        return test

    @property
    def _next(self) -> _Token:
        return self._tokens[self._number]

    def _unexpected(self, wanted: str) -> _Bad:
        token = self._next
        found = repr(token.text) if token.text else "end of input"
        return _Bad(
            f"1:{token.at + 1} ({token.at}): no match found, expected: {wanted}, not {found}"
        )

    def _is(self, *texts: str) -> bool:
        """Consumes the given tokens if they come next, and returns whether they did."""
        tokens = self._tokens[self._number : self._number + len(texts)]
        if [token.text for token in tokens] != list(texts) or tokens[0].kind == "text":
            return False
        self._number += len(texts)
        return True

    def _either(self) -> Test:
        tests = [self._both()]
        while self._is("or"):
            tests.append(self._both())
        return tests[0] if len(tests) == 1 else lambda row: any(test(row) for test in tests)

    def _both(self) -> Test:
        tests = [self._negation()]
        while self._is("and"):
            tests.append(self._negation())
        return tests[0] if len(tests) == 1 else lambda row: all(test(row) for test in tests)

    def _negation(self) -> Test:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise _Bad(f"filter is nested more than {_DEPTH_MAX} levels deep")
        try:
            if self._is("not"):
                test = self._negation()
                return lambda row: not test(row)
            if self._is("("):
                test = self._either()
                if not self._is(")"):
                    raise self._unexpected('")"')
                return test
            return self._comparison()
        finally:
            self._depth -= 1

    def _comparison(self) -> Test:
        """Parses a comparison, which starts with either a value or a selector."""
        start = self._number
        value = self._value()
        for words, negated in ((("in",), False), (("not", "in"), True)):
            if self._is(*words):
                return self._selector().holding(value, negated=negated)
        self._number = start
        selector = self._selector()
        if self._is("is", "empty"):
            return selector.empty(negated=False)
        if self._is("is", "not", "empty"):
            return selector.empty(negated=True)
        for words, method, negated in (
            (("==",), selector.equal, False),
            (("!=",), selector.equal, True),
            (("contains",), selector.holding, False),
            (("not", "contains"), selector.holding, True),
            (("matches",), selector.matching, False),
            (("not", "matches"), selector.matching, True),
        ):
            if self._is(*words):
                self._patterns += "matches" in words
                if self._patterns > _PATTERNS_MAX:
                    raise _Bad(f"filter has more than {_PATTERNS_MAX} regular expressions")
                return method(self._value(), negated=negated)
        raise self._unexpected('"==", "!=", "in", "contains", "matches", "is", "not"')

    def _value(self) -> str:
        """Parses a string, a number or a bare word."""
        token = self._next
        if token.kind not in ("text", "number", "word"):
            raise self._unexpected('"-", "0", "\\"", "`", or a letter')
        self._number += 1
        if token.kind != "text":
            text = token.text
            while token.kind == "word" and self._is("."):
                text += f".{self._next.text}"
                self._number += 1
            return text
        if token.text[0] == "`":
            return token.text[1:-1]
        try:
            return str(json.loads(token.text))
        except ValueError:
            raise _Bad(
                f"1:{token.at + 1} ({token.at}): invalid string literal {token.text:.40}"
            ) from None

    def _selector(self) -> _Selector:
        token = self._next
        if token.kind != "word":
            raise self._unexpected("a selector such as Service.Tags")
        self._number += 1
        path = [token.text]
        while self._next.text in (".", "[") and self._next.kind == "sign":
            bracket = self._next.text == "["
            self._number += 1
            token = self._next
            if token.kind != ("text" if bracket else "word"):
                raise self._unexpected('"\\""' if bracket else "a letter")
            path.append(self._value() if bracket else token.text)
            if not bracket:
                self._number += 1
            elif not self._is("]"):
                raise self._unexpected('"]"')
        return _Selector(path, self._fields)


class _Selector:
    """A path into a row, with its comparison operators. A negated comparison must hold for every
    element of a list."""

    def __init__(self, path: list[str], fields: Fields) -> None:
        self._path = path
        self._shown = ".".join(path)
        known: str | Fields | _Rows | None = fields
        always = True
        for name in path:
            if isinstance(known, _Rows):
                known, always = known.fields, False
            if known == TEXT_MAP:
                known, always = TEXT, False
            elif isinstance(known, Mapping):
                always = always and name in known
                known = known.get(name, known.get("*"))
            else:
                known = None
        if known is None:
            raise _Bad(f'Selector "{self._shown}" is not valid')
        self._kind = known
        self._left_out: list[Any] = []
        """The zero value to compare with when a row omits a field that the schema always has."""
        if always and isinstance(known, str) and known in _LEFT_OUT:
            self._left_out.append(_LEFT_OUT[known])

    def _any(self, test: Test, *, negated: bool) -> Test:
        path, left_out = self._path, self._left_out
        return lambda row: any(map(test, _found(row, path, 0) or left_out)) != negated

    def _cannot(self, what: str) -> _Bad:
        return _Bad(f'Invalid match operator "{what}" for selector "{self._shown}"')

    def empty(self, *, negated: bool) -> Test:
        """Builds the predicate for `is empty`, which also matches a missing field."""
        if self._kind in (NUMBER, TRUTH):
            raise self._cannot("Is Empty")
        path = self._path
        return lambda row: any(map(bool, _found(row, path, 0))) == negated

    def equal(self, value: str, *, negated: bool) -> Test:
        """Builds the predicate for `==` and `!=`."""
        wanted: Any = value
        if self._kind == NUMBER:
            try:
                wanted = int(value)
            except ValueError:
                raise _Bad(
                    f'Failed to coerce value "{value}" for selector "{self._shown}": '
                    f'strconv.ParseInt: parsing "{value}": invalid syntax'
                ) from None
        elif self._kind == TRUTH:
            if value.lower() not in ("true", "false"):
                raise _Bad(f'Failed to coerce value "{value}" for selector "{self._shown}"')
            wanted = value.lower() == "true"
        elif self._kind != TEXT:
            raise self._cannot("Equal")
        return self._any(lambda found: bool(found == wanted), negated=negated)

    def holding(self, value: str, *, negated: bool) -> Test:
        """Builds the predicate for `contains` and `in`: a substring, list element or object key."""
        if self._kind in (NUMBER, TRUTH) or isinstance(self._kind, _Rows):
            raise self._cannot("In")
        return self._any(lambda found: value in found, negated=negated)

    def matching(self, value: str, *, negated: bool) -> Test:
        """Builds the predicate for `matches`."""
        if self._kind != TEXT:
            raise self._cannot("Matches")
        quoted = json.dumps(value, ensure_ascii=False)
        try:
            pattern = Pattern(value)
        except BadPattern as error:
            raise _Bad(f"Failed to compile regular expression {quoted}: {error}") from None

        def test(found: Any) -> bool:
            try:
                return pattern.found_in(found)
            except BadPattern as error:
                raise _refused(f"cannot evaluate regular expression {quoted}: {error}") from None

        return self._any(test, negated=negated)


def _found(value: Any, path: list[str], at: int) -> list[Any]:
    """Returns the values at a path, or an empty list if the path does not exist."""
    if at == len(path):
        return [] if value is None else [value]
    if isinstance(value, list):
        return [found for each in value for found in _found(each, path, at)]
    if isinstance(value, dict) and path[at] in value:
        return _found(value[path[at]], path, at + 1)
    return []


# ---- regular expressions -------------------------------------------------------------------------


_PATTERN_CHARS_MAX: Final = 256
"""Maximum length of a regular expression."""
_WORK_MAX: Final = 2_000_000
"""Limit on program size times input length. Bounds a search to a few milliseconds."""
_MEMORY_BYTES: Final = 1024 * 1024
"""Memory limit per compiled pattern. Expanding repetitions can grow a pattern a thousandfold."""


class BadPattern(ValueError):  # noqa: N818
    """The regular expression is invalid or too expensive to evaluate."""


class Pattern:
    """A regular expression with resource limits. Raises `BadPattern` if it is invalid."""

    def __init__(self, text: str) -> None:
        if len(text) > _PATTERN_CHARS_MAX:
            raise BadPattern(
                f"pattern is too long: {len(text)} characters (limit {_PATTERN_CHARS_MAX})"
            )
        options = re2.Options()
        options.log_errors = False
        options.max_mem = _MEMORY_BYTES
        try:
            self._compiled = re2.compile(text, options)
        except re2.error as error:
            raise BadPattern(error.args[0].decode(errors="replace")) from None

    def found_in(self, text: str) -> bool:
        """Returns whether the pattern matches anywhere in `text`. Raises `BadPattern` if the search
        could take too long."""
        if self._compiled.programsize * len(text) > _WORK_MAX:
            raise BadPattern(f"pattern is too large for an input of {len(text)} characters")
        return self._compiled.search(text) is not None
