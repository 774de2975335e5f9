"""Checks the overview in `raft/__init__.py` against the code."""

from __future__ import annotations

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

from raft import messages
from raft.core import HANDLERS
from raft.types import Role

ROOT = Path(__file__).resolve().parents[3]
OVERVIEW = ast.get_docstring(ast.parse((ROOT / "raft" / "__init__.py").read_text())) or ""
ROW = re.compile(r"^    (\w+) +(all|[a-z-]+) +([a-z]+\.\w+)(?: +(\w+))?$", re.MULTILINE)
RULE = re.compile(r"^(R\d+)  ?.*(?:\n     .*)*", re.MULTILINE)
NAME = re.compile(r"`([a-z]+(?:\.\w+)+)`")
FILE = re.compile(r"`([\w/]+(?:/|\.txt))`")


def resolve(name_path: str) -> object:
    """Resolves `module.name` or `module.Class.name` in the `raft` package."""
    module, *names = name_path.split(".")
    found: object = import_module(f"raft.{module}")
    for name in names:
        found = getattr(found, name)
    return found


def test_table_lists_every_message_with_its_handler() -> None:
    rows = {
        message: {
            role: resolve(handler)
            for role in Role
            if roles in ("all", role.name.lower().replace("_", "-"))
        }
        for message, roles, handler, _ in ROW.findall(OVERVIEW)
    }
    kinds = [getattr(messages, name) for name in messages.__all__]
    handlers = {
        kind.__name__: {role: table[kind] for role, table in HANDLERS.items() if kind in table}
        for kind in kinds
        if isinstance(kind, type) and issubclass(kind, tuple)
    }
    assert rows == handlers


def test_replies_in_table_are_messages() -> None:
    replies = {reply for *_, reply in ROW.findall(OVERVIEW) if reply}
    assert replies
    assert replies <= set(messages.__all__)


def test_every_cited_rule_is_listed_with_a_function() -> None:
    rules = {rule[1]: rule[0] for rule in RULE.finditer(OVERVIEW)}
    assert [*rules] == [f"R{number}" for number in range(1, len(rules) + 1)]
    assert not [number for number, text in rules.items() if not NAME.search(text)]
    cited = {
        rule
        for path in sorted((ROOT / "raft").glob("*.py"))
        for rule in re.findall(r"\bR\d+\b", path.read_text())
    }
    assert cited <= rules.keys()


@pytest.mark.parametrize(
    "name_path", sorted({n for n in NAME.findall(OVERVIEW) if ".txt" not in n})
)
def test_referenced_code_exists(name_path: str) -> None:
    assert resolve(name_path)


@pytest.mark.parametrize("name", FILE.findall(OVERVIEW))
def test_referenced_files_exist(name: str) -> None:
    assert (ROOT / name).exists() or (ROOT / "tests" / "golden" / "raft" / name).exists()
