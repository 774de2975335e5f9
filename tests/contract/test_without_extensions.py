"""The core runs the README's key-value and registry examples with `kvstore/extensions` deleted."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.documentation.pages import Page
from tests.support.documentation.readme import follow_examples
from tests.support.documentation.terminals import WAIT_S, Terminals
from tests.support.tools import require

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(300)]

ONLY_THE_COPY = """
import sys
sys.meta_path[:] = [each for each in sys.meta_path if "__editable__" not in each.__module__]
"""
"""An editable installation would supply the missing package from the checkout."""


def test_readme_examples(tmp_path: Path) -> None:
    require("etcdctl")
    source = tmp_path / "source"
    for package in ("kvstore", "raft"):
        shutil.copytree(ROOT / package, source / package)
    shutil.rmtree(source / "kvstore/extensions")
    (source / "sitecustomize.py").write_text(ONLY_THE_COPY)
    page = Page(ROOT / "README.md")

    with closing(Terminals(tmp_path, sources=source)) as terminals:

        def python(code: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                [sys.executable, "-c", code],
                env=terminals.environment,
                cwd=tmp_path,
                capture_output=True,
                text=True,
                timeout=WAIT_S,
            )

        assert "No module named 'kvstore.extensions'" in python("import kvstore.extensions").stderr
        local = f"kvstore local --base-port={terminals.members[0].client}"
        cluster = terminals.begin(page.command(local, "make run")).expect_output()
        assert "3 members are ready" in cluster.text()

        follow_examples(page, terminals)
        (code,) = re.findall(r"^```python\n(.*?)^```", page.text, re.DOTALL | re.MULTILINE)
        done = python(terminals.map_ports(code))
        assert done.stdout.splitlines() == re.findall(r"print\(.*#\s*(.*)", code), done.stderr
        terminals.finish()
        assert "Traceback" not in cluster.text()
