"""Tests for release artifacts: the packaged configuration and the installation guide."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from kvstore.server.config import build_config
from kvstore.server.exits import ExitCode
from kvstore.server.settings import read_settings

ROOT = Path(__file__).resolve().parents[2]
DEBIAN = ROOT / "packaging" / "debian"


def section(page: str, heading: str) -> str:
    """Returns the shell commands under a heading of a documentation page."""
    text = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return "\n".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))


def test_packaged_config_and_its_example_are_valid(tmp_path: Path) -> None:
    text = (DEBIAN / "kvstore.yaml").read_text()
    path = tmp_path / "kvstore.yaml"
    path.write_text(text)
    alone = build_config(read_settings([f"--config-file={path}"], {}))
    assert str(alone.member.data_dir) == "/var/lib/kvstore/data"
    path.write_text(re.sub(r"^#   ", "", text, flags=re.M))
    member = build_config(read_settings([f"--config-file={path}"], {}))
    assert member.member.name == "n1"
    assert len(member.member.initial_cluster) == 3


def test_systemd_unit_uses_the_config_and_does_not_restart_on_permanent_errors() -> None:
    unit = (DEBIAN / "kvstore.service").read_text()
    assert "ExecStart=/usr/bin/kvstore serve --config-file=/etc/kvstore/kvstore.yaml\n" in unit
    (codes,) = re.findall(r"^RestartPreventExitStatus=(.*)$", unit, re.M)
    permanent = {ExitCode.USAGE, ExitCode.DATA_DIR, ExitCode.OTHER_CLUSTER}
    assert {int(code) for code in codes.split()} == permanent


def test_documented_install_commands_are_tested_by_the_release() -> None:
    documented = section("how-to/install.md", "Debian and Ubuntu").splitlines()
    # The test container has no systemd and no interactive editor.
    typed = [line for line in documented if not line.startswith(("systemctl ", "editor "))]
    script = (ROOT / "scripts" / "try-deb").read_text()
    assert len(typed) >= 2
    assert [line for line in typed if line not in script] == []


def test_declared_python_versions_match_the_tested_ones() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    named = [each.rpartition(" ")[2] for each in project["classifiers"] if ":: 3." in each]
    assert named == (ROOT / ".python-version").read_text().split()
    assert project["requires-python"] == f">={named[0]}"
    assert f"| Python {named[0]} |" in (ROOT / "docs/how-to/install.md").read_text()
