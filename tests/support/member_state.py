"""Finds the definitions of the core that hold or need the state of a running member."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]

type Name = tuple[str, str]
"""A module, and a name at its top level."""

STATE: set[Name] = {
    ("kvstore.store.member.member", "Member"),
    ("kvstore.store.statemachine.machine", "StateMachine"),
    ("kvstore.registry.service", "RegistryService"),
}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Module(NamedTuple):
    definitions: dict[str, ast.stmt]
    imports: dict[str, Name]


@cache
def parsed(module: str) -> Module:
    """Returns a module's top-level names. A library outside the project has none."""
    found = Module({}, {})
    base = ROOT.joinpath(*module.split("."))
    path = next(filter(Path.exists, (base.with_suffix(".py"), base / "__init__.py")), None)
    pending = [] if path is None or ".pb" in module else ast.parse(path.read_text()).body
    while pending:
        match node := pending.pop():
            case ast.If():
                pending += node.body + node.orelse
            case ast.ImportFrom(module=str(source)):
                found.imports.update({it.asname or it.name: (source, it.name) for it in node.names})
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
                found.definitions[node.name] = node
            case ast.TypeAlias(name=target) | ast.AnnAssign(target=target):
                found.definitions[ast.unparse(target)] = node
            case ast.Assign(targets=targets):
                names = (it for each in targets for it in ast.walk(each))
                found.definitions.update({it.id: node for it in names if isinstance(it, ast.Name)})
    return found


def defined_at(name: Name) -> Name:
    """Follows imports to a name's definition."""
    while name[1] in (imports := parsed(name[0]).imports) and imports[name[1]] != name:
        name = imports[name[1]]
    return name


def signature_of(node: ast.stmt, *, with_constructor: bool = True) -> Iterator[ast.expr]:
    """Yields the types that a user of a definition can see."""
    if isinstance(node, _FUNCTIONS):
        arguments = (each for each in ast.walk(node.args) if isinstance(each, ast.arg))
        yield from filter(None, (node.returns, *(each.annotation for each in arguments)))
    elif isinstance(node, ast.ClassDef):
        yield from node.bases
        for each in node.body:
            name = ast.unparse(each.target) if isinstance(each, ast.AnnAssign) else ""
            name = each.name if isinstance(each, _FUNCTIONS) else name
            if not name.startswith("_") or (name == "__init__" and with_constructor):
                yield from signature_of(each)
    elif isinstance(node, ast.AnnAssign):
        yield node.annotation
    elif isinstance(node, ast.Assign | ast.TypeAlias) and isinstance(node.value, ast.Subscript):
        yield node.value


def names_in(module: str, types: Iterable[ast.expr]) -> set[Name]:
    """Returns the definitions that these expressions of a module refer to."""
    names, imports = set(), parsed(module).imports
    for node in (each for annotation in types for each in ast.walk(annotation)):
        if isinstance(node, ast.Name):
            names.add(defined_at((module, node.id)))
        elif isinstance(node, ast.Attribute) and (owner := ast.unparse(node.value)) in imports:
            names.add(defined_at((".".join(imports[owner]), node.attr)))
    return names


@cache
def _mentioned_by(name: Name) -> set[Name]:
    node = parsed(name[0]).definitions.get(name[1])
    return set() if node is None else names_in(name[0], signature_of(node))


@cache
def has_member_state(name: Name) -> bool:
    """Returns whether a definition is in `STATE`, or its signature mentions one that has state."""
    seen, pending = set(), [defined_at(name)]
    while pending:
        if (each := pending.pop()) in STATE:
            return True
        if each not in seen:
            seen.add(each)
            pending += _mentioned_by(each)
    return False
