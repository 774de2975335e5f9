"""Serves the web UI's static files. Each is read once and cached with its gzip form and ETag."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import posixpath
import re
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.frontends.http.headers import accepts_gzip, header_list
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, status_response
from kvstore.frontends.http.router import not_found

_FOLDER: Final = Path(__file__).parent / "static"
_TYPES: Final = MappingProxyType(
    {
        ".html": "text/html; charset=utf-8",
        ".css": "text/css; charset=utf-8",
        ".js": "text/javascript; charset=utf-8",
        ".svg": "image/svg+xml",
    }
)
_ASSET_PLACEHOLDER: Final = b"ui/-/"
"""Placeholder in index.html for the asset directory, which is named after a hash of its
contents."""
_MODULES: Final = b"<!-- modules -->"
"""Placeholder in index.html for modulepreload links, which let the browser fetch all scripts in
parallel."""
_IMPORT: Final = re.compile(rb'^import .*"(\.[^"]+)";$', re.M)
_IMMUTABLE: Final = "public, max-age=31536000, immutable"
_REVALIDATE: Final = "no-cache"
_SECURITY_HEADERS: Final = MappingProxyType(
    {
        # Forbids third-party and inline resources, HTML injection from strings, and framing.
        "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
        "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        "X-Content-Type-Options": "nosniff",
        "X-Frame-Options": "DENY",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Opener-Policy": "same-origin",
        "Vary": "Accept-Encoding",
    }
)


class _File(NamedTuple):
    raw: bytes
    gzipped: bytes
    tag: str
    content_type: str


class _Files(NamedTuple):
    content_hash: str
    """A hash of all files except the index, used as the asset directory name."""
    main: _File
    others: Mapping[str, _File]


class StaticFiles:
    """Serves index.html under /, and the other files under /ui/."""

    def __init__(self) -> None:
        self._files: _Files | None = None

    async def handle(self, request: Request) -> Response:
        """Serves one static file."""
        if self._files is None:
            self._files = await asyncio.to_thread(_read, _FOLDER)
        if request.path == "/":
            return _respond(request, self._files.main, _REVALIDATE)
        content_hash, _, name = request.path.removeprefix("/ui").removeprefix("/").partition("/")
        if not content_hash:
            # The location is relative, because a proxy may serve the web UI under a path.
            index = "../" * (request.path.count("/") - 1) or "./"
            return status_response(HTTPStatus.FOUND, {"Location": index})
        file = self._files.others.get(name)
        if file is None:
            return await not_found(request)
        # During a rolling upgrade, one member's index may request assets from another member.
        return _respond(
            request, file, _IMMUTABLE if content_hash == self._files.content_hash else _REVALIDATE
        )


def _read(folder: Path) -> _Files:
    contents = {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.suffix in _TYPES
    }
    index = contents.pop("index.html")
    digest = hashlib.sha256()
    for name, content in contents.items():
        digest.update(f"{name} {len(content)} ".encode() + content)
    content_hash = digest.hexdigest()[:12]
    scripts = _imported(contents, "main.js")
    links = "".join(f'<link rel="modulepreload" href="ui/-/{name}">' for name in scripts)
    index = index.replace(_MODULES, links.encode()).replace(
        _ASSET_PLACEHOLDER, f"ui/{content_hash}/".encode()
    )
    others = {name: _file(name, content) for name, content in contents.items()}
    return _Files(content_hash, _file("index.html", index), others)


def _imported(files: Mapping[str, bytes], first: str) -> list[str]:
    """Returns a script and its transitive static imports."""
    scripts = [first]
    for name in scripts:  # the list grows during iteration
        for path in _IMPORT.findall(files[name]):
            needed = posixpath.normpath(posixpath.join(posixpath.dirname(name), path.decode()))
            if needed not in scripts:
                scripts.append(needed)
    return scripts


def _file(name: str, content: bytes) -> _File:
    tag = f'"{hashlib.sha256(content).hexdigest()[:16]}"'
    return _File(content, gzip.compress(content, mtime=0), tag, _TYPES[Path(name).suffix])


def _respond(request: Request, file: _File, cache_control: str) -> Response:
    # A strong tag identifies the exact bytes, so the two encodings cannot share it.
    tag = f"W/{file.tag}" if accepts_gzip(request) else file.tag
    headers = {**_SECURITY_HEADERS, "ETag": tag, "Cache-Control": cache_control}
    if_none_match = header_list(request.headers, "If-None-Match")
    if if_none_match == "*" or file.tag in if_none_match:
        return Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)
    headers["Content-Type"] = file.content_type
    if accepts_gzip(request):
        headers["Content-Encoding"] = "gzip"
        return Response(body=file.gzipped, headers=headers)
    return Response(body=file.raw, headers=headers)
