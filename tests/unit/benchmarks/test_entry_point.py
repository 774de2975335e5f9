"""Tests for `python -m benchmarks`."""

from __future__ import annotations

import re

import pytest

from benchmarks.__main__ import TOOLS, main
from tests.support.builds import ROOT


def help_text(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit) as stopped:
        main(list(arguments))
    assert stopped.value.code == 0
    return capsys.readouterr().out


def test_help_and_manual_list_every_tool(capsys: pytest.CaptureFixture[str]) -> None:
    listed = re.findall(r"^  ([a-z][a-z-]+) ", help_text(capsys), re.MULTILINE)
    assert listed == list(TOOLS)
    manual = (ROOT / "benchmarks/README.md").read_text()
    assert [name for name in TOOLS if f"\n| `{name}` |" not in manual] == []


@pytest.mark.parametrize("name", TOOLS)
def test_tool_has_a_help_text(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    if name in {"company", "gateway", "mesh", "quotas", "xds"}:
        pytest.importorskip("envoy.config", reason="xds-protos is not installed")
    assert help_text(capsys, name, "--help").startswith(f"usage: python -m benchmarks {name} ")


def test_error_of_a_tool_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["scenarios", "--only=fly"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("python -m benchmarks scenarios: unknown load: fly; choose from ")
