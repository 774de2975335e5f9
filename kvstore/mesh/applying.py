"""Prepares files that are applied: reads their documents, and says what each of them changes."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from enum import StrEnum
from typing import Any, NamedTuple

from kvstore.mesh.diff import Change, changes
from kvstore.mesh.limits import DOCUMENTS_MAX
from kvstore.mesh.lint import check
from kvstore.mesh.lint.access import without_keys
from kvstore.mesh.model import LATER_KINDS, AnyDocument
from kvstore.mesh.names import Scope
from kvstore.mesh.reading import Problem, encode, read, repetition
from kvstore.mesh.workloads import ServiceView
from kvstore.model.names import Invalid

__all__ = ("File", "Loaded", "Outcome", "Step", "Written", "load", "step_of", "warnings")


class File(NamedTuple):
    """A file that somebody applies."""

    name: str
    content: bytes


class Written(NamedTuple):
    """A document in a file."""

    source: str
    """The name of the file."""
    document: AnyDocument
    value: bytes
    """The value that will be stored."""


class Loaded(NamedTuple):
    """The contents of several files."""

    documents: tuple[Written, ...]
    problems: tuple[Problem, ...]

    @property
    def mistakes(self) -> tuple[Problem, ...]:
        """The problems that are no warnings. If there are any, nothing is applied."""
        return tuple(each for each in self.problems if not each.is_warning)


def load(files: Iterable[File], scope: Scope, *, are_new: bool = True) -> Loaded:
    """Reads files. Together they may have each document only once. `are_new` says that the
    documents will be in force, so parts that can never count are refused."""
    found: dict[bytes, Written] = {}
    problems: list[Problem] = []
    for file in files:
        reading = read(file.content, file.name, scope)
        problems += reading.problems
        for document in reading.documents:
            if are_new and (useless := list(without_keys(document))):
                problems += (
                    Problem(file.name, each.line, each.field, each.text, document=str(document))
                    for each in useless
                )
                continue
            if document.kind in LATER_KINDS and (earlier := found.pop(document.key, None)):
                problems += repetition(earlier.document, document, file.name)
            text = _excess(document, found)
            try:
                value = b"" if text else encode(document)
            except Invalid as error:
                text = str(error)
            if text:
                line = document.lines.get("spec", 0)
                problems.append(Problem(file.name, line, "", text, document=str(document)))
            else:
                found[document.key] = Written(file.name, document, value)
    return Loaded(tuple(found.values()), tuple(problems))


def _excess(document: AnyDocument, found: dict[bytes, Written]) -> str:
    if other := found.get(document.key):
        return f"{document} stands in {other.source}, too; keep one of them"
    if len(found) >= DOCUMENTS_MAX:
        return f"there are more than {DOCUMENTS_MAX} documents; apply them in parts"
    return ""


class Outcome(StrEnum):
    """The effect of applying a document."""

    CREATED = "created"
    CHANGED = "changed"
    UNCHANGED = "unchanged"


class Step(NamedTuple):
    """A document, and what happens to it."""

    written: Written
    outcome: Outcome
    changes: tuple[Change, ...] = ()
    """The changes to a document that exists already."""


def step_of(written: Written, stored: bytes | None) -> Step:
    """Compares a document with the stored value, which is None if there is none."""
    if stored is None:
        return Step(written, Outcome.CREATED)
    if stored == written.value:
        return Step(written, Outcome.UNCHANGED)
    found = changes(_object(stored), written.document.written)
    return Step(written, Outcome.CHANGED if found else Outcome.UNCHANGED, found)


def _object(stored: bytes) -> dict[str, Any]:
    """Reads a stored value. Other clients may have written anything there."""
    try:
        found = json.loads(stored)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def warnings(
    applied: Sequence[Written],
    in_force: Sequence[AnyDocument],
    services: Iterable[ServiceView],
    domain: str,
) -> list[Problem]:
    """Returns warnings about the documents that are applied, as if they were in force already, in
    the order of the files."""
    sources = {each.document.key: each.source for each in applied}
    created = {each.key: each.created for each in in_force if each.key in sources}
    documents = [each for each in in_force if each.key not in sources]
    for written in applied:
        document = written.document
        documents.append(replace(document, created=created.get(document.key, 0)))
    order = {source: at for at, source in enumerate(dict.fromkeys(sources.values()))}
    found = [
        Problem(source, each.line, each.field, each.text, True, str(each.document))
        for each in check(documents, services, domain)
        if (source := sources.get(each.document.key)) is not None
    ]
    return sorted(found, key=lambda each: (order[each.source], each.line))
