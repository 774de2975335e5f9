"""Compiles `?filter=` expressions into predicates on result rows. Performs no I/O.

    Service.Meta.zone == "a" and (v1 in Service.Tags or not Checks.Status != passing)

A *selector* is a path into a row, validated against a `Fields` schema. The semantics are those of
go-bexpr 0.1.2, which Consul uses. A comparison through a list holds if it holds for any element,
even with a negated operator: `Checks.Status != passing` means "some check is not passing". Error
messages start with the same text as Consul's.

The engine for regular expressions is RE2, which has the same syntax as Go and therefore Consul. It
does not backtrack, so a search takes at most the input length times the pattern size. A filter
counts such work before it does it, so that `row_filter.py` can keep it off the event loop.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import re2

from kvstore.base.parsing.go_values import parse_bool, repetition_error
from kvstore.frontends.http.api_base import ApiError
from kvstore.store.statemachine.jobs import Job, run

type Predicate = Callable[[Any], bool]
"""Returns whether a row matches."""

TEXT: Final = "text"
NUMBER: Final = "number"
BOOLEAN: Final = "truth"
STRING_LIST: Final = "texts"
"""A list of strings."""
TEXT_MAP: Final = "map"
_ZERO_VALUES: Final[Mapping[str, Any]] = {TEXT: "", NUMBER: 0, BOOLEAN: False}
"""Zero values, which rows may omit."""


class _Rows:
    """A list of objects."""

    def __init__(self, fields: Fields) -> None:
        self.fields = fields


type Fields = "Mapping[str, str | Fields | _Rows]"
"""Schema of a row. `{"*": …}` describes an object with arbitrary keys."""

_TAGGED_ADDRESSES: Final[Fields] = {"*": {"Address": TEXT, "Port": NUMBER}}
_PORTS: Final = _Rows({"Name": TEXT, "Port": NUMBER, "Default": BOOLEAN})
_CONNECT: Final[Fields] = {"Native": BOOLEAN}
_UPSTREAM: Final[Fields] = {
    "DestinationType": TEXT,
    "DestinationNamespace": TEXT,
    "DestinationName": TEXT,
    "Datacenter": TEXT,
    "LocalBindAddress": TEXT,
    "LocalBindPort": NUMBER,
    "MeshGateway": {"Mode": TEXT},
}
_PROXY: Final[Fields] = {
    "DestinationServiceName": TEXT,
    "DestinationServiceID": TEXT,
    "LocalServiceAddress": TEXT,
    "LocalServicePort": NUMBER,
    "LocalServiceSocketPath": TEXT,
    "Mode": TEXT,
    "MeshGateway": {"Mode": TEXT},
    "Upstreams": _Rows(_UPSTREAM),
}
NODES: Final[Fields] = {
    "ID": TEXT,
    "Node": TEXT,
    "Address": TEXT,
    "Datacenter": TEXT,
    "Partition": TEXT,
    "PeerName": TEXT,
    "TaggedAddresses": TEXT_MAP,
    "Meta": TEXT_MAP,
}
SERVICES: Final[Fields] = {
    "Kind": TEXT,
    "ID": TEXT,
    "Service": TEXT,
    "Tags": STRING_LIST,
    "Address": TEXT,
    "TaggedAddresses": _TAGGED_ADDRESSES,
    "Meta": TEXT_MAP,
    "Port": NUMBER,
    "Ports": _PORTS,
    "SocketPath": TEXT,
    "Weights": {"Passing": NUMBER, "Warning": NUMBER},
    "EnableTagOverride": BOOLEAN,
    "Proxy": _PROXY,
    "Connect": _CONNECT,
    "PeerName": TEXT,
}
CHECKS: Final[Fields] = {
    "Node": TEXT,
    "CheckID": TEXT,
    "Name": TEXT,
    "Status": TEXT,
    "Notes": TEXT,
    "Output": TEXT,
    "ServiceID": TEXT,
    "ServiceName": TEXT,
    "ServiceTags": STRING_LIST,
    "Type": TEXT,
    "Interval": TEXT,
    "Timeout": TEXT,
    "ExposedPort": NUMBER,
    "PeerName": TEXT,
}

HEALTH_SERVICE: Final[Fields] = {"Node": NODES, "Service": SERVICES, "Checks": _Rows(CHECKS)}
AGENT_SERVICES: Final[Fields] = {**SERVICES, "Datacenter": TEXT}
CATALOG_SERVICE: Final[Fields] = {
    **{name: kind for name, kind in NODES.items() if name != "Meta"},
    "NodeMeta": TEXT_MAP,
    "ServiceKind": TEXT,
    "ServiceID": TEXT,
    "ServiceName": TEXT,
    "ServiceTags": STRING_LIST,
    "ServiceAddress": TEXT,
    "ServiceTaggedAddresses": _TAGGED_ADDRESSES,
    "ServiceWeights": {"Passing": NUMBER, "Warning": NUMBER},
    "ServiceMeta": TEXT_MAP,
    "ServicePort": NUMBER,
    "ServicePorts": _PORTS,
    "ServiceSocketPath": TEXT,
    "ServiceEnableTagOverride": BOOLEAN,
    "ServiceProxy": _PROXY,
    "ServiceConnect": _CONNECT,
}
SERVICE_NAMES: Final = CATALOG_SERVICE
"""A service name is listed if any of its instances matches."""

_CHARS_MAX: Final = 4_096
_DEPTH_MAX: Final = 50
_PATTERNS_MAX: Final = 8
"""Maximum number of regular expressions per filter."""
_SLICE_WORK: Final = 500_000
"""The work that a row may take on the event loop. A unit, such as one instruction of a pattern on
one character, takes up to 10 ns."""
_COMPARISON_WORK: Final = 200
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


class _Token:
    def __init__(self, kind: str, text: str, at: int) -> None:
        self.kind = kind
        self.text = text
        self.at = at


def _filter_error(text: str, *, is_limit: bool = False) -> ApiError:
    """Consul reports an invalid filter with status 500, and has no limits."""
    status = HTTPStatus.BAD_REQUEST if is_limit else HTTPStatus.INTERNAL_SERVER_ERROR
    return ApiError(status, f"Failed to create boolean expression evaluator: {text}")


def _continue() -> None:
    """Lets an evaluation continue. Compiled, a lambda would form a reference cycle."""


class FilterState:
    """What the comparisons of one filter share."""

    def __init__(self) -> None:
        self.sources: list[str] = []
        self.patterns: dict[str, Pattern] = {}
        """The compiled `sources`."""
        self.work = 0
        self.on_long_work: Callable[[], None] = _continue
        """Called before `work` exceeds a time slice. May raise to stop the evaluation."""

    def charge(self, work: int) -> None:
        """Counts work that is about to be done."""
        self.work += work
        if self.work > _SLICE_WORK:
            self.work = 0
            self.on_long_work()


def read_filter(text: str, fields: Fields) -> Predicate | None:
    """Compiles a filter into a predicate, or returns None if it is empty. Raises `ApiError`."""
    return run(compile_filter(text, fields, FilterState()))


def compile_filter(text: str, fields: Fields, state: FilterState) -> Job[Predicate | None]:
    """Like `read_filter`, in steps. The predicate counts its work in `state`."""
    if not text.strip():
        return None
    if len(text) > _CHARS_MAX:
        raise _filter_error(
            f"filter is too long: {len(text)} characters (limit {_CHARS_MAX})", is_limit=True
        )
    predicate = _Parser(_tokens(text), fields, state).read()
    for source in state.sources:
        yield  # RE2 holds the GIL while it compiles, so a thread would not help
        try:
            state.patterns[source] = Pattern(source)
        except PatternError as error:
            quoted = json.dumps(source, ensure_ascii=False)
            raise _filter_error(f"Failed to compile regular expression {quoted}: {error}") from None
    return predicate


def _tokens(text: str) -> list[_Token]:
    found = []
    at = 0
    while True:
        match = _TOKEN.match(text, at)
        if match is None:
            at += len(text[at:]) - len(text[at:].lstrip())
            raise _filter_error(f"1:{at + 1} ({at}): no match found at {text[at : at + 20]!r}")
        kind = str(match.lastgroup)
        found.append(_Token(kind, match[kind], match.start(kind)))
        if kind == "end":
            return found
        at = match.end()


class _Parser:
    """Recursive descent parser for one filter expression."""

    def __init__(self, tokens: list[_Token], fields: Fields, state: FilterState) -> None:
        self._tokens = tokens
        self._state = state
        self._fields = fields
        self._number = 0
        self._depth = 0

    def read(self) -> Predicate:
        predicate = self._disjunction()
        if self._next.kind != "end":
            raise self._unexpected("and, or, or end of input")
        return predicate

    @property
    def _next(self) -> _Token:
        return self._tokens[self._number]

    def _unexpected(self, expected: str) -> ApiError:
        token = self._next
        found = repr(token.text) if token.text else "end of input"
        return _filter_error(
            f"1:{token.at + 1} ({token.at}): no match found, expected: {expected}, not {found}"
        )

    def _accept(self, *expected: str) -> bool:
        """Consumes the given tokens if they come next, and returns whether they did."""
        number = self._number
        for text in expected:
            if self._tokens[number].text != text:  # the last token is empty, so it never matches
                return False
            number += 1
        self._number = number
        return True

    def _disjunction(self) -> Predicate:
        terms = [self._conjunction()]
        while self._accept("or"):
            terms.append(self._conjunction())
        return terms[0] if len(terms) == 1 else lambda row: any(term(row) for term in terms)

    def _conjunction(self) -> Predicate:
        terms = [self._negation()]
        while self._accept("and"):
            terms.append(self._negation())
        return terms[0] if len(terms) == 1 else lambda row: all(term(row) for term in terms)

    def _negation(self) -> Predicate:
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise _filter_error(
                f"filter is nested more than {_DEPTH_MAX} levels deep", is_limit=True
            )
        try:
            if self._accept("not"):
                predicate = self._negation()
                return lambda row: not predicate(row)
            if self._accept("("):
                predicate = self._disjunction()
                if not self._accept(")"):
                    raise self._unexpected('")"')
                return predicate
            return self._comparison()
        finally:
            self._depth -= 1

    def _comparison(self) -> Predicate:
        """Parses a comparison, which starts with either a value or a selector."""
        start = self._number
        value = self._value()
        for words, negated in ((("in",), False), (("not", "in"), True)):
            if self._accept(*words):
                return self._selector().contains(value, negated=negated)
        self._number = start
        selector = self._selector()
        if self._accept("is", "empty"):
            return selector.empty(negated=False)
        if self._accept("is", "not", "empty"):
            return selector.empty(negated=True)
        for words, method, negated in (
            (("==",), selector.equal, False),
            (("!=",), selector.equal, True),
            (("contains",), selector.contains, False),
            (("not", "contains"), selector.contains, True),
            (("matches",), selector.matches, False),
            (("not", "matches"), selector.matches, True),
        ):
            if self._accept(*words):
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
            while token.kind == "word" and self._accept("."):
                if self._next.kind == "end":
                    raise self._unexpected("a letter")
                text += f".{self._next.text}"
                self._number += 1
            return text
        if token.text[0] == "`":
            return token.text[1:-1]
        try:
            return str(json.loads(token.text))
        except ValueError:
            raise _filter_error(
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
            elif not self._accept("]"):
                raise self._unexpected('"]"')
        return _Selector(path, self._fields, self._state)


class _Selector:
    """A path into a row, with its comparison operators."""

    def __init__(self, path: list[str], fields: Fields, state: FilterState) -> None:
        self._state = state
        self._name = ".".join(path)
        self._steps: list[_Step] = []
        schema: str | Fields | _Rows = fields
        for depth, name in enumerate(path, 1):
            in_list = isinstance(schema, _Rows)
            children = _children(schema)
            is_key = "*" in children
            if not is_key and name not in children:
                raise _filter_error(f'Selector "{".".join(path[:depth])}" is not valid')
            schema = children["*" if is_key else name]
            self._steps.append(_Step(name, in_list, is_key))
        self._kind = schema

    def _predicate(self, accepts: Predicate, *, negated: bool, if_missing: bool) -> Predicate:
        """Applies `accepts` to the selected values. `if_missing` is the final result for a map
        that lacks the selected key."""
        zero = _ZERO_VALUES.get(self._kind, ()) if isinstance(self._kind, str) else ()
        return self._at_path(
            lambda value: accepts(self._charged(zero if value is None else value)) != negated,
            if_missing,
        )

    def _charged(self, value: Any) -> Any:
        """Counts the work of comparing a value, and returns the value."""
        self._state.charge(_COMPARISON_WORK + (len(value) if type(value) in (str, list) else 0))
        return value

    def _at_path(self, predicate: Predicate, if_missing: bool) -> Predicate:
        # Compiled, a nested `def` would form a reference cycle, and so would this variable with a
        # lambda.
        for step in reversed(self._steps):
            predicate = partial(_on_child, step, predicate, if_missing)
            if step.in_list:
                predicate = partial(_on_any, predicate)
        return predicate

    def _invalid_operator(self, what: str) -> ApiError:
        return _filter_error(f'Invalid match operator "{what}" for selector "{self._name}"')

    def empty(self, *, negated: bool) -> Predicate:
        """Builds the predicate for `is empty`, which also matches a missing field."""
        if self._kind in (NUMBER, BOOLEAN):
            raise self._invalid_operator("Is Empty")
        return self._predicate(lambda found: not found, negated=negated, if_missing=not negated)

    def equal(self, value: str, *, negated: bool) -> Predicate:
        """Builds the predicate for `==` and `!=`."""
        operand: Any = value
        try:
            if self._kind == NUMBER:
                operand = int(value, 8 if re.fullmatch("[+-]?0[0-9]+", value) else 0)
            elif self._kind == BOOLEAN:
                operand = parse_bool(value.lower())
            elif self._kind != TEXT:
                raise self._invalid_operator("Equal")
        except ValueError:
            raise _filter_error(
                f'Failed to coerce value "{value}" for selector "{self._name}": strconv.Parse'
                f'{"Int" if self._kind == NUMBER else "Bool"}: parsing "{value}": invalid syntax'
            ) from None
        return self._predicate(
            lambda found: bool(found == operand), negated=negated, if_missing=negated
        )

    def contains(self, value: str, *, negated: bool) -> Predicate:
        """Builds the predicate for `contains` and `in`: a substring, list element or object key."""
        if self._kind in (NUMBER, BOOLEAN) or isinstance(self._kind, _Rows):
            raise self._invalid_operator("In")
        return self._predicate(lambda found: value in found, negated=negated, if_missing=negated)

    def matches(self, value: str, *, negated: bool) -> Predicate:
        """Builds the predicate for `matches`."""
        if self._kind != TEXT:
            raise self._invalid_operator("Matches")
        if len(value) > _PATTERN_CHARS_MAX:
            raise _filter_error(
                f"pattern is too long: {len(value)} characters (limit {_PATTERN_CHARS_MAX})",
                is_limit=True,
            )
        if problem := repetition_error(value):
            raise _filter_error(problem, is_limit=True)
        self._state.sources.append(value)
        if len(self._state.sources) > _PATTERNS_MAX:
            raise _filter_error(
                f"filter has more than {_PATTERNS_MAX} regular expressions", is_limit=True
            )
        # In Consul, a missing map key satisfies both `matches` and `not matches`.
        return self._predicate(partial(self._search, value), negated=negated, if_missing=True)

    def _search(self, source: str, text: Any) -> bool:
        pattern = self._state.patterns[source]
        self._state.charge(pattern.size * (len(text) + _SEARCH_SETUP_CHARS))
        return pattern.search(text)


class _Step:
    """One name in a selector."""

    def __init__(self, name: str, in_list: bool, is_key: bool) -> None:
        self.name = name
        self.in_list = in_list
        """Whether the name is looked up in each element of a list."""
        self.is_key = is_key
        """Whether the name is a map key, which can be missing. An omitted field is zero instead."""


def _children(schema: str | Fields | _Rows) -> Fields:
    """Returns the fields that a selector can continue with."""
    if isinstance(schema, _Rows):
        return schema.fields
    if isinstance(schema, str):
        return {"*": TEXT} if schema == TEXT_MAP else {}
    return schema


def _on_child(step: _Step, predicate: Predicate, if_missing: bool, parent: Any) -> bool:
    child = parent.get(step.name) if isinstance(parent, dict) else None
    return if_missing if child is None and step.is_key else predicate(child)


def _on_any(predicate: Predicate, items: Any) -> bool:
    return isinstance(items, list) and any(map(predicate, items))


# ---- regular expressions -------------------------------------------------------------------------


_PATTERN_CHARS_MAX: Final = 256
"""Maximum length of a regular expression."""
_SEARCH_SETUP_CHARS: Final = 64
"""The first match also compiles the reversed pattern, which costs as much as this much input."""
_MEMORY_BYTES: Final = 1024 * 1024
"""Memory limit per compiled pattern. Expanding repetitions can grow a pattern a thousandfold."""


class PatternError(ValueError):
    """The regular expression is invalid or too large."""


class Pattern:
    """A regular expression with a memory limit. Raises `PatternError` if it is invalid."""

    def __init__(self, text: str) -> None:
        if problem := repetition_error(text):
            raise PatternError(problem)
        options = re2.Options()
        options.log_errors = False
        options.never_capture = True
        options.max_mem = _MEMORY_BYTES
        try:
            self._compiled = re2.compile(text.encode(errors="replace"), options)
        except re2.error as error:
            raise PatternError(error.args[0].decode(errors="replace")) from None
        self.size: int = self._compiled.programsize

    def search(self, text: str) -> bool:
        """Returns whether the pattern matches anywhere in `text`. Releases the GIL."""
        return self._compiled.search(text.encode(errors="replace")) is not None
