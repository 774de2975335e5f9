"""Tests that compiled modules avoid constructs that `mypyc` miscompiles."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SUSPENSIONS = (ast.Await, ast.Yield, ast.YieldFrom, ast.AsyncFor, ast.AsyncWith)


def compiled() -> list[Path]:
    """Returns the files that setup.py compiles. Parses it, because importing it would run it."""
    (listed,) = (
        ast.literal_eval(node.value)
        for node in ast.parse((ROOT / "setup.py").read_text()).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "COMPILED"
    )
    return [
        path
        for directory, names in listed.items()
        for name in names.split()
        for path in (ROOT / directory).glob(f"{name}.py")
    ]


def within(node: ast.AST) -> Iterator[ast.AST]:
    """Yields the descendants of `node`, excluding the bodies of nested functions."""
    for child in ast.iter_child_nodes(node):
        yield child
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            yield from within(child)


def is_timeout(item: ast.withitem) -> bool:
    """Returns whether the item is `asyncio.timeout`, whose exit never suspends."""
    return ast.unparse(item).startswith("asyncio.timeout(")


def suspensions_in_handlers(source: str) -> list[int]:
    """Returns the lines that can suspend in `except` or `finally`, or when an `async with`
    exits."""
    found = []
    for node in ast.walk(ast.parse(source)):
        handling: list[ast.AST] = []
        if isinstance(node, ast.ExceptHandler):
            handling = list(within(node))
        elif isinstance(node, ast.Try):
            handling = [part for last in node.finalbody for part in (last, *within(last))]
        elif isinstance(node, ast.AsyncWith) and not all(map(is_timeout, node.items)):
            found.append(node.lineno)
        found += [part.lineno for part in handling if isinstance(part, SUSPENSIONS)]
    return found


@pytest.mark.integration
def test_compiled_coroutines_do_not_suspend_while_handling_an_exception() -> None:
    """Interpreted coroutines each have their own current exception, but compiled ones share it.

    With mypyc 2.4, a coroutine that suspends in a handler leaks its exception to the others. A bare
    `raise` then raises the wrong exception, or crashes the process if there is none.
    """
    handling = "try:\n  pass\nexcept OSError:\n  await g()\nfinally:\n  await h()"
    assert suspensions_in_handlers(handling) == [6, 4]
    assert suspensions_in_handlers("async with g():\n  pass") == [1]
    paths = compiled()
    assert len(paths) > 50
    for path in (each for each in paths if "async " in each.read_text()):
        lines = suspensions_in_handlers(path.read_text())
        assert not lines, f"{path.relative_to(ROOT)}, line {lines[0]}"


def named_alternatives(source: str) -> list[int]:
    """Returns the lines with a pattern of the form `A | B as name`."""
    return [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.MatchAs) and isinstance(node.pattern, ast.MatchOr)
    ]


def test_compiled_patterns_do_not_name_alternatives() -> None:
    """With mypyc 2.4, `bytes() | None as name` matches None but leaves the name unbound."""
    assert named_alternatives("match x:\n  case [bytes() | None as name]:\n    pass") == [2]
    for path in compiled():
        if " case " in (source := path.read_text()):
            assert not named_alternatives(source), path.relative_to(ROOT)
