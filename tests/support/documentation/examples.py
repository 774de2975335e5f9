"""Runs the Python examples in a page and checks their documented output."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

__all__ = ("run_examples",)


def run_examples(
    document: Path,
    endpoint: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    *,
    at_least: int = 9,
) -> dict[str, Any]:
    """Runs the Python blocks in order and returns their shared namespace.

    `endpoint` can be a comma-separated list.
    """
    blocks = re.findall(r"```python\n(.*?)```", document.read_text(), re.DOTALL)
    assert len(blocks) >= at_least
    names: dict[str, Any] = {}
    for block in blocks:
        source = re.sub(r"127\.0\.0\.1:2379(,127\.0\.0\.1:\d+)*", endpoint, block)
        source = source.replace("/tmp/", f"{tmp_path}/")
        exec(compile(source, document.name, "exec"), names)
        printed = capsys.readouterr().out.splitlines()
        promised = re.findall(r"print\(.*#\s*(.*)", source)
        for line in promised:
            for part in re.split(r", then |: |; ", line)[:1]:
                assert part in printed, f"{part!r} was not printed by:\n{source}"
    return names
