"""MkDocs hooks that add the top-level and generated pages to the site and adjust their links.

Links in the Markdown files are relative to the repository, so that they also work outside the site.
"""

from __future__ import annotations

import ast
import posixpath
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")

SITE_PATHS = {
    "README.md": "index.md",
    "docs/README.md": "contents.md",
    "ARCHITECTURE.md": "internals/architecture.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "security.md",
}
"""Pages whose path in the site is not their path under docs/."""

TOPIC_PAGES = {
    "kvstore.client": {
        "client": ("Client", "Client"),
        "async-client": ("AsyncClient", "AsyncClient"),
        "keys": (
            "Keys and transactions",
            (
                "KeyValue RangeResult PutResult DeleteResult Header SortOrder SortTarget keys "
                "BoundTxn AsyncBoundTxn txn TxnResult"
            ),
        ),
        "watches": (
            "Watches and leases",
            (
                "Watch AsyncWatch WatchResponse Event EventType WatchFilter "
                "Lease AsyncLease LeaseInfo LeaseTimes LeaseList"
            ),
        ),
        "coordination": ("Locks and coordination", "Lock Election blocking recipes"),
        "async-coordination": ("Locks and coordination with asyncio", "AsyncLock aio"),
        "cluster": ("Cluster maintenance and custom calls", "values call"),
        "client-errors": ("Client errors", "KvError errors"),
    },
    "kvstore.client.registry": {
        "registry": ("Service registry", "Registry Registration Resolver blocking registration"),
        "async-registry": ("Service registry with asyncio", "AsyncRegistry aio"),
        "instances": ("Instances and registry results", "Instance values results view"),
        "balancing": (
            "Load balancing and resilience",
            (
                "balancers channels retries deadlines failures breaker outliers bulkhead "
                "limiter errors"
            ),
        ),
    },
}
"""The pages of the large packages, each with its title and contents, in order.

The contents are exported names, and submodules. A submodule stands for the names that the package
imports from it and that no page lists individually.
"""

MODULE_PAGES = {
    "http-clients": [
        f"kvstore.integrations.{name}" for name in ("httpx", "requests", "aiohttp", "services")
    ],
    "web": [f"kvstore.integrations.{name}" for name in ("asgi", "wsgi", "serving")],
    "testing": ["kvstore.testing", "kvstore.testing.fixtures"],
    "recipes": ["kvstore.client.recipes"],
    "admin": [
        f"kvstore.client.{name}"
        for name in ("config", "users", "quotas", "secrets", "mesh", "gateway")
    ],
    "errors": ["kvstore.errors"],
}
"""The pages of the Python API reference that document whole modules."""


def exported_names(package: str) -> dict[str, str]:
    """Returns the names that a package imports from its submodules, each with its submodule."""
    source = ROOT.joinpath(*package.split("."), "__init__.py").read_text(encoding="utf-8")
    return {
        alias.name: node.module.removeprefix(f"{package}.")
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ImportFrom) and node.module
        if node.module.startswith(f"{package}.")
        for alias in node.names
    }


def api_pages() -> Iterator[tuple[str, str]]:
    """Yields the name and the Markdown of each page of the Python API reference."""
    for package, pages in TOPIC_PAGES.items():
        exported = exported_names(package)
        listed = {word for _, contents in pages.values() for word in contents.split()}
        rest = {name: module for name, module in exported.items() if name not in listed}
        if missing := [name for name, module in rest.items() if module not in listed]:
            raise PluginError(f"no page documents {missing} of {package}; add them to TOPIC_PAGES")
        for page, (title, contents) in pages.items():
            names = []
            for word in contents.split():
                names += [word] if word in exported else [n for n in rest if rest[n] == word]
            entries = (f"::: {package}.{n}\n    options: {{heading_level: 2}}" for n in names)
            yield page, "\n\n".join((f"# {title}", *entries))
    for page, modules in MODULE_PAGES.items():
        yield page, "\n\n".join(f"::: {module}" for module in modules)


def site_path(path: str) -> str:
    """Returns the site path of a file in the repository."""
    if path in SITE_PATHS:
        return SITE_PATHS[path]
    # Browsers display example files only if they are served as text.
    return path.removeprefix("docs/") if path.startswith("docs/") else f"files/{path}.txt"


def repository_path(page: str) -> str:
    """Returns the repository path of a page in the site."""
    return next((path for path, uri in SITE_PATHS.items() if uri == page), f"docs/{page}")


def link_target(path: str, link: str) -> str:
    """Resolves a relative link in the file at `path` to a repository path."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), link))


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds the top-level pages, the generated references and linked files outside docs/."""

    def add(uri: str, content: str) -> None:
        files.append(File.generated(config, uri, content=content))

    files.remove(files.src_uris["README.md"])
    for path, uri in SITE_PATHS.items():
        add(uri, (ROOT / path).read_text(encoding="utf-8"))

    linked = {
        link_target(repository_path(page.src_uri), link)
        for page in files.documentation_pages()
        for link in LINK.findall(page.content_string)
    }
    for path in sorted(linked - SITE_PATHS.keys()):
        if not path.startswith("docs/") and (ROOT / path).is_file():
            add(site_path(path), (ROOT / path).read_text(encoding="utf-8"))

    command = [ROOT / ".venv/bin/python", ROOT / "scripts/cli_reference.py"]
    add("reference/commands.md", subprocess.check_output(command, text=True))
    for name, content in api_pages():
        add(f"reference/api/{name}.md", content)
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rewrites repository-relative links as site-relative links."""
    uri = page.file.src_uri

    def rewrite(link: re.Match[str]) -> str:
        target = site_path(link_target(repository_path(uri), link[0]))
        return posixpath.relpath(target, posixpath.dirname(uri) or ".")

    return LINK.sub(rewrite, markdown)
