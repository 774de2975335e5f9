"""Tests `scripts/setup` on a host that lacks the project's version of Python."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "setup"
OTHER_PYTHON = """#!/bin/sh
[ "$1" = -c ] && echo "$0" && exit
mkdir -p "$3/bin"
printf '#!/bin/sh\\n' > "$3/bin/pip"
printf '#!/bin/sh\\necho "uv is offline" >&2; exit 2\\n' > "$3/bin/uv"
chmod +x "$3/bin/pip" "$3/bin/uv"
"""
"""Reports its path, and creates an environment whose uv cannot download anything."""


def test_the_python_on_the_path_installs_uv_and_a_failed_download_has_a_remedy(tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("bash", "cat", "chmod", "dirname", "id", "mkdir"):
        (programs / name).symlink_to(shutil.which(name))
    (programs / "python3").write_text(OTHER_PYTHON)
    (programs / "python3").chmod(0o755)
    (tmp_path / "scripts").mkdir()
    script = shutil.copy(SCRIPT, tmp_path / "scripts")
    (tmp_path / ".python-version").write_text("3.14\n")

    environment = {"PATH": os.fspath(programs), "PIP_NO_INDEX": "1"}
    result = subprocess.run([script], env=environment, capture_output=True, text=True, check=False)

    assert result.returncode == 1
    assert "uv is offline\nCannot download Python 3.14. Install it, and put" in result.stderr
    assert not (tmp_path / ".venv").exists()
