"""What operators install: its settings can be used, and the manual says what is tried."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from kvstore.server.config import build_config
from kvstore.server.exits import ExitCode
from kvstore.server.settings import read_settings

ROOT = Path(__file__).resolve().parents[2]
DEBIAN = ROOT / "packaging" / "debian"


def section(page: str, heading: str) -> str:
    """The commands that a page shows under a heading."""
    text = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return "\n".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))


def test_the_configuration_file_and_its_example_are_accepted(tmp_path: Path) -> None:
    text = (DEBIAN / "kvstore.yaml").read_text()
    path = tmp_path / "kvstore.yaml"
    path.write_text(text)
    alone = build_config(read_settings([f"--config-file={path}"], {}))
    assert str(alone.node.data_dir) == "/var/lib/kvstore/data"
    path.write_text(re.sub(r"^#   ", "", text, flags=re.M))
    member = build_config(read_settings([f"--config-file={path}"], {}))
    assert member.node.name == "n1"
    assert len(member.node.initial_cluster) == 3


def test_systemd_starts_the_file_and_leaves_what_a_person_must_look_at() -> None:
    unit = (DEBIAN / "kvstore.service").read_text()
    assert "ExecStart=/usr/bin/kvstore serve --config-file=/etc/kvstore/kvstore.yaml\n" in unit
    (codes,) = re.findall(r"^RestartPreventExitStatus=(.*)$", unit, re.M)
    looked_at = {ExitCode.USAGE, ExitCode.DATA_DIR, ExitCode.OTHER_CLUSTER}
    assert {int(code) for code in codes.split()} == looked_at


def test_the_manuals_commands_are_those_that_a_release_tries() -> None:
    shown = section("how-to/install.md", "Debian and Ubuntu").splitlines()
    # A container has no systemd, and nobody who edits.
    typed = [line for line in shown if not line.startswith(("systemctl ", "editor "))]
    tried = (ROOT / "scripts" / "try-deb").read_text()
    assert len(typed) >= 2
    assert [line for line in typed if line not in tried] == []


def test_the_pythons_that_are_named_are_those_that_are_tested() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    named = [each.rpartition(" ")[2] for each in project["classifiers"] if ":: 3." in each]
    finder = (ROOT / "scripts" / "pythons").read_text()
    (tested,) = re.findall(r"^for version in (.*); do$", finder, re.M)
    assert named == tested.split()
    assert project["requires-python"] == f">={named[0]}"
    assert f"Python {named[0]} to {named[-1]}" in (ROOT / "docs/how-to/install.md").read_text()


@pytest.mark.slow
@pytest.mark.timeout(5400)
def test_a_release_is_made_from_a_fresh_clone(tmp_path: Path) -> None:
    """By the manual's one command; it tries each part itself."""
    subprocess.run(["git", "clone", "-q", str(ROOT), tmp_path / "clone"], check=True)
    subprocess.run(["make", "release"], cwd=tmp_path / "clone", check=True)
    result = tmp_path / "clone" / "dist" / "release"
    subprocess.run(["sha256sum", "-c", "--quiet", "SHA256SUMS"], cwd=result, check=True)
    kinds = {re.sub(r"^kvstore[-_]\d+\.\d+\.\d+", "", path.name) for path in result.iterdir()}
    assert {".tar.gz", "-py3-none-any.whl", ".cdx.json", ".changelog", "SHA256SUMS"} <= kinds
    assert any("manylinux" in kind for kind in kinds)
    assert any(re.fullmatch(r"-linux-\w+\.tar\.gz", kind) for kind in kinds)
