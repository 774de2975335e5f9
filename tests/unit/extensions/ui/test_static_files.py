"""Serving of the web UI's static files, and checks that apply to all of them."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

import pytest

import kvstore
from tests.support.event_loops import on_loop
from tests.support.ui.site import site

STATIC = Path(kvstore.__file__).parent / "extensions" / "ui" / "static"
SCRIPTS = sorted(STATIC.rglob("*.js"))
BYTES_MAX = 185_000
IMPORT = re.compile(r'^import (?:\{([^}]*)\} from )?"([^"]+)";', re.M)


@on_loop
async def test_files_are_compressed_and_cached_until_they_change(tmp_path: Path) -> None:
    async with site(tmp_path) as opened:
        plain = {"Accept-Encoding": "identity"}
        index = await opened.get("/", headers=plain)
        assert "script-src 'self'" in index.headers["Content-Security-Policy"]
        assert index.headers["Cache-Control"] == "no-cache"
        again = await opened.get("/", headers={"If-None-Match": f'"x", W/{index.headers["ETag"]}'})
        assert (again.status, again.body) == (304, b"")

        (style,) = re.findall(r'rel="stylesheet" href="([^"]+)"', index.text)
        packed = await opened.get(f"/{style}", headers={"Accept-Encoding": "gzip, br"})
        assert gzip.decompress(packed.body) == (STATIC / "style.css").read_bytes()
        assert "immutable" in packed.headers["Cache-Control"]
        assert (await opened.get(f"/{style}", headers=plain)).body == gzip.decompress(packed.body)
        # A request from another version gets the current file, without long-term caching.
        other = await opened.get("/ui/0123/style.css")
        assert (other.status, other.headers["Cache-Control"]) == (200, "no-cache")

        links = re.findall(r'(?:href|src)="(ui/[^"]+)"', index.text)
        assert 10 < len(links) < len(SCRIPTS)  # only the first view's scripts are preloaded
        assert {(await opened.get(f"/{each}")).status for each in links} == {200}
        for path, location in (("/ui", "./"), ("/ui/", "../")):
            assert (await opened.get(path, allow_redirects=False)).headers["Location"] == location
        assert (await opened.get("/ui/0123/../bbolt_format.py")).status == 404
        assert (await opened.request("POST", "/")).status == 405


def test_web_ui_stays_small() -> None:
    sizes = {path.name: path.stat().st_size for path in STATIC.rglob("*") if path.is_file()}
    assert sum(sizes.values()) < BYTES_MAX, sizes


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_imports_exist_and_are_used(path: Path) -> None:
    text = path.read_text()
    assert text.startswith("// ")
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\b", text)
    rest = IMPORT.sub("", text)
    for names, source in IMPORT.findall(text):
        exported = (path.parent / source).read_text()
        for name in filter(None, map(str.strip, names.split(","))):
            declaration = rf"^export (async )?(const|function\*?|class) {name}\b"
            assert re.search(declaration, exported, re.M)
            assert re.search(rf"\b{name}\b", rest), f"{name} is not used"
    assert [line for line in text.splitlines() if len(line) > 100 and '"M' not in line] == []
