"""Runs `name_cases.py` in a private network, whose only name server is that of the cases."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import environment
from tests.support.tools import require

ROOT = Path(__file__).resolve().parents[2]
SETUP = """
ip link set lo up
mount --bind resolv.conf /etc/resolv.conf
mount --bind nsswitch.conf /etc/nsswitch.conf
cd "$0"
exec "$@"
"""


@pytest.mark.no_pauses("the cases run in another network")
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param(
            "not test_nightly_", marks=[pytest.mark.integration, pytest.mark.timeout(240)]
        ),
        pytest.param("test_nightly_", marks=[pytest.mark.nightly, pytest.mark.timeout(600)]),
    ],
    ids=["regular", "nightly"],
)
def test_names_that_hang_fail_and_change(tmp_path, cases):
    require("ip")
    unshare = [require("unshare"), "--map-root-user", "--net", "--mount"]
    if subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("cannot create a network namespace")
    # With these options, a lookup without a response outlasts every time limit of the cases.
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30 attempts:5\n")
    (tmp_path / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n")
    run = [sys.executable, "-m", "pytest", "tests/process/name_cases.py", "-k", cases]
    options = ["--noconftest", "-oaddopts=", "-pno:cacheprovider", "-ptimeout", "-xq", "--tb=short"]
    result = subprocess.run(
        [*unshare, "sh", "-ec", SETUP, ROOT, *run, *options, f"--basetemp={tmp_path}/cases"],
        cwd=tmp_path,
        env=environment(KVSTORE_PRIVATE_NETWORK="1", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
