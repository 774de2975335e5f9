"""Tests the vocabulary check that `make verify` runs."""

import subprocess
import sys

import pytest

from tests.support.builds import ROOT


def check(*paths):
    command = [sys.executable, ROOT / "scripts/check_vocabulary.py", *paths]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_rejects_words_in_prose_identifiers_and_file_names(tmp_path):
    path = tmp_path / "front_door.py"
    path.write_text("# Nobody listens.\nindoors = 1\nclass BuildAnew: ...\nPATIENCE_S = 1\n")
    result = check(path)
    assert result.returncode == 1
    lines = [line.removeprefix(f"{path}:").split(":")[0] for line in result.stderr.splitlines()]
    assert lines == ["0", "1", "3", "4"]
    assert "use timeout" in result.stderr


@pytest.mark.integration
def test_allows_a_name_only_in_the_listed_files(tmp_path):
    original = ROOT / "kvstore/base/metric_aliases.py"
    copy = tmp_path / original.name
    copy.write_text(original.read_text())
    assert (check(original).returncode, check(copy).returncode) == (0, 1)
