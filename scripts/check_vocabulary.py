"""Rejects words for which the field has a standard term: `check_vocabulary.py [FILE ...]`.

The words are listed in vocabulary.toml. Identifiers are split into words first. Without arguments,
every file that Git does not ignore is checked.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CONFIG = tomllib.loads((ROOT / "scripts/vocabulary.toml").read_text(encoding="utf-8"))
REJECTED = re.compile(rf"\b(?:{'|'.join(CONFIG['words'])})\b")
WORD_BOUNDARY = re.compile(r"_|(?<=[a-z])(?=[A-Z])")


def repository_files() -> list[Path]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    checked = (name for name in names if not any(fnmatch(name, each) for each in CONFIG["skip"]))
    return [ROOT / name for name in checked if (ROOT / name).is_file()]


def without_allowed(text: str, path: Path) -> str:
    """Removes the names that the configuration allows in this file."""
    name = Path(os.path.relpath(path, ROOT)).as_posix()
    for rule in CONFIG["allow"]:
        if any(fnmatch(name, pattern) for pattern in rule["files"]):
            text = re.sub(rule["pattern"], "", text)
    return text


def violations(path: Path) -> Iterator[str]:
    """Yields a message for each rejected word. Line 0 is the file's name."""
    try:
        text = f"{path.name}\n{path.read_text(encoding='utf-8')}"
    except UnicodeDecodeError:
        return
    text = WORD_BOUNDARY.sub(" ", without_allowed(text, path)).lower()
    for match in REJECTED.finditer(text):
        line = text.count("\n", 0, match.start())
        term = next(term for word, term in CONFIG["words"].items() if re.fullmatch(word, match[0]))
        yield f"{path}:{line}: nonstandard word {match[0]!r}; use {term}"


def main() -> int:
    paths = [Path(name) for name in sys.argv[1:]] or repository_files()
    messages = [message for path in paths for message in violations(path)]
    sys.stderr.writelines(f"{message}\n" for message in messages)
    return 1 if messages else 0


if __name__ == "__main__":
    sys.exit(main())
