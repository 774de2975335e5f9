"""Tests the extraction of the Python examples that `make verify` type-checks."""

import runpy

from tests.support.builds import ROOT

SCRIPT = runpy.run_path(str(ROOT / "scripts/extract_examples.py"))


def test_examples_share_a_module_and_keep_their_line_numbers():
    page = "Text\n```python\na = 1\n```\n```sh\nls\n```\n- Item\n  ```python\n  b = a\n  ```\n"
    assert SCRIPT["extract"](page) == ["\n\na = 1\n" + "\n" * 6 + "b = a\n"]


def test_a_file_name_starts_another_module():
    page = "```python\na = 1\n```\n```python\n# wsgi.py\nb = 2\n```\n"
    assert SCRIPT["extract"](page) == ["\na = 1\n", "\n\n\n\n# wsgi.py\nb = 2\n"]


def test_writes_current_examples_and_removes_stale_ones(tmp_path):
    stale = tmp_path / "example_removed_1.py"
    stale.touch()
    SCRIPT["main"](tmp_path)
    assert not stale.exists()
    for page in ("README", "docs_reference_recipes", "packaging_client_README"):
        assert "import Client" in (tmp_path / f"example_{page}_1.py").read_text()
