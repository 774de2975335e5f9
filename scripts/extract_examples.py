"""Writes the documentation's Python examples to a package, which scripts/verify passes to mypy.

    python scripts/extract_examples.py DIRECTORY

A page's examples run in order, so they share a module that is named after the page. An example
whose first line is a file name, such as `# wsgi.py`, starts another module, which the page's other
modules can import by that name. Code keeps its line numbers, so those in mypy's messages are the
page's.
"""

import re
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PAGES = ("*.md", "docs/**/*.md", "packaging/client/*.md")
EXAMPLE = re.compile(r"^ *```(?:python|py)\b[^\n]*\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
FILE_NAME = re.compile(r"# (\S+)\.py\n")


def extract(page: str) -> list[str]:
    """Returns the source of each module on the page."""
    modules: list[str] = []
    for example in EXAMPLE.finditer(page):
        code = textwrap.dedent(example[1])
        if not modules or FILE_NAME.match(code):
            modules.append("")
        padding = page.count("\n", 0, example.start(1)) - modules[-1].count("\n")
        modules[-1] += "\n" * padding + code
    return modules


def with_local_imports(source: str, modules: dict[str, str]) -> str:
    """Redirects the imports of a page's files to the modules that they are written to."""
    for module, other in modules.items():
        if file_name := FILE_NAME.match(other.lstrip()):
            dotted = file_name[1].replace("/", ".")
            source = source.replace(f"from {dotted} import ", f"from .{module} import ")
    return source


def main(package: Path) -> None:
    package.mkdir(parents=True, exist_ok=True)
    for stale in package.glob("example_*.py"):
        stale.unlink()
    (package / "__init__.py").touch()
    for pattern in PAGES:
        for page in ROOT.glob(pattern):
            name = re.sub(r"\W", "_", str(page.relative_to(ROOT).with_suffix("")))
            sources = enumerate(extract(page.read_text()), 1)
            modules = {f"example_{name}_{number}": source for number, source in sources}
            for module, source in modules.items():
                (package / f"{module}.py").write_text(with_local_imports(source, modules))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
