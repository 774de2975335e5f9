"""Tests for mesh command arguments: resource names, files and completion."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from kvstore.cli.exits import CliError
from kvstore.cli.main import cli
from kvstore.client import mesh
from kvstore.extensions.mesh.cli.arguments import parse_names, read_files
from kvstore.extensions.mesh.manifests import kinds
from kvstore.extensions.mesh.resources.model import Kind
from tests.support.in_process.member_thread import member_thread


def test_resource_name_formats() -> None:
    name = mesh.Name
    assert parse_names(["vs", "payment", "cart"]) == [name("vs", "payment"), name("vs", "cart")]
    assert parse_names(["vs/payment", "dr/x"]) == [name("vs", "payment"), name("dr", "x")]
    assert parse_names(["VirtualService", "shop/a"]) == [name("VirtualService", "a", "shop")]
    for words, message in (
        (["vs"], "missing resource name"),
        (["vs/a", "b"], "missing resource kind"),
    ):
        with pytest.raises(CliError, match=message):
            parse_names(words)


def test_kind_abbreviations_match_the_servers() -> None:
    assert {short: kind.lower() for short, kind in kinds.SHORT_NAMES.items()} == mesh.KINDS
    assert set(kinds.SHORT_NAMES.values()) == set(Kind)  # the web UI watches these kinds


def test_directory_is_read_without_recursion(tmp_path: Path) -> None:
    (tmp_path / "inner").mkdir()
    for name in ("b.yml", "a.yaml", "c.json", "README.md", "inner/d.yaml"):
        (tmp_path / name).write_text(name)
    found = read_files([str(tmp_path)])
    assert [Path(each).name for each in found] == ["a.yaml", "b.yml", "c.json"]
    assert found[str(tmp_path / "a.yaml")] == b"a.yaml"
    (tmp_path / "empty").mkdir()
    with pytest.raises(CliError, match="contains no files with the suffixes"):
        read_files([str(tmp_path / "empty")])


def completed(words: Sequence[str], address: str) -> Any:
    """Returns the shell completions after `kvstore mesh`."""
    variables = {
        "_KVSTORE_COMPLETE": "bash_complete",
        "COMP_WORDS": " ".join(["kvstore", f"--endpoints={address}", "mesh", *words]),
        "COMP_CWORD": str(len(words) + 2),
    }
    result = CliRunner().invoke(cli, [], env=variables, prog_name="kvstore")
    return [line.partition(",")[2] for line in result.stdout.split()]


def test_completion_of_kinds_and_names(tmp_path: Path) -> None:
    document = (
        "{apiVersion: security.istio.io/v1, kind: PeerAuthentication, metadata: {name: strict}}"
    )
    with member_thread(tmp_path) as member:
        assert member.type("mesh apply -f -", document).exit_code == 0
        assert completed(["get", "s"], member.address) == ["serviceentry", "service", "sidecar"]
        assert completed(["get", "pa", ""], member.address) == ["strict"]
        assert completed(["get", "vs", ""], member.address) == []
