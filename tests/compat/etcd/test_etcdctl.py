"""Compares the output of Debian's etcdctl against etcd with its output against kvstore.

Each script in scripts/ runs on a fresh single-member cluster. Values that always vary (IDs, times,
sizes and Raft indexes) are replaced with placeholders. Each remaining difference needs an entry in
DIFFERENCES.md. An unused entry also fails the test, which keeps the file accurate.

The output against etcd is deterministic, so it is stored in recorded/ and verified nightly. To
regenerate it, set KVSTORE_GOLDEN=rewrite and review the diff.
"""

from __future__ import annotations

import difflib
import os
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.servers import KVSTORE, make_cluster
from tests.support.tools import require

HERE = Path(__file__).resolve().parents[1]
SCRIPTS = sorted(p for p in (HERE / "scripts").glob("*.sh") if p.name != "lib.sh")
ALL_SCRIPTS = SCRIPTS + sorted((HERE / "cli_scripts").glob("*.sh"))

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(240)]


@dataclass(frozen=True)
class Difference:
    """An entry in DIFFERENCES.md: lines in which the output differs from that of etcd 3.4."""

    script: str
    theirs: tuple[str, ...]
    ours: tuple[str, ...]


def read_differences(text: str) -> list[Difference]:
    """Entries look like: `## script: title`, a reason, then a ```diff block (- etcd, + ours)."""
    found = []
    for match in re.finditer(r"^## (\w+): .*?```diff\n(.*?)```", text, flags=re.S | re.M):
        lines = match[2].rstrip("\n").split("\n")
        theirs = tuple(line[1:] for line in lines if line.startswith("-"))
        ours = tuple(line[1:] for line in lines if line.startswith("+"))
        found.append(Difference(match[1], theirs, ours))
    return found


def normalize(text: str, replacements: dict[str, str]) -> list[str]:
    """Replaces cluster-specific values with placeholders."""
    for value, name in replacements.items():
        text = text.replace(value, name)
    rules: list[tuple[str, str | Callable[[re.Match[str]], str]]] = [
        (r"took = [\d.]+(µs|ms|s)", "took = <time>"),
        (r"took [\d.]+(µs|ms|s)", "took <time>"),
        (r'"took":"[^"]+"', '"took":"<time>"'),
        (r"\| +[\d.]+(µs|ms|s) \|", "| <time> |"),
        (r'"(raft_?[tT]erm|raft_?[iI]ndex|raftAppliedIndex)":\d+', r'"\1":<n>'),
        (r'"(db_?[sS]ize|dbSizeInUse)":\d+', r'"\1":<n>'),
        (r'"(Raft\w*|DBSize\w*|Took|raft_term)" : .*', r'"\1" : <n>'),
        (r"[\d.]+ [kM]B", "<size>"),
        (r'"version":"3[\d.]+"', '"version":"<version>"'),
        (r'"Version" : "3[\d.]+"', '"Version" : "<version>"'),
        (
            r", 3\.\d+\.\d+, <size>, (true|false), (true|false), \d+, \d+, \d+",
            r", <version>, <size>, \1, \2, <n>, <n>, <n>",
        ),
        (
            r"\| 3\.\d+\.\d+ \| <size> \| (\w+) \| (\w+) \| \d+ \| \d+ \| \d+ \|",
            r"| <version> | <size> | \1 | \2 | <n> | <n> | <n> |",
        ),
        (r"-{3,}\+", "-----+"),
        (r'\{"level":"[^\n]*\n', ""),
        # A lease's remaining TTL depends on the host's load.
        (r"remaining\(\d+s\)", "remaining(<n>s)"),
        (r'"ttl":\d+', '"ttl":<n>'),
    ]
    text = re.sub(r"(?m)^\|.*$", lambda m: re.sub(" {2,}", " ", m[0]), text)
    for pattern, new in rules:
        text = re.sub(pattern, new, text)
    # etcd lists a lease's keys in arbitrary order.
    text = re.sub(
        r"attached keys\(\[([^]]*)\]\)",
        lambda m: f"attached keys([{' '.join(sorted(m[1].split()))}])",
        text,
    )
    text = re.sub(r'"keys":\[([^]]*)\]', lambda m: f'"keys":{sorted(m[1].split(","))}', text)
    text = re.sub(
        r'(?<=ETCD_INITIAL_CLUSTER=")[^"]*', lambda m: ",".join(sorted(m[0].split(","))), text
    )
    numbers: dict[str, str] = {}

    def named(match: re.Match[str]) -> str:
        return numbers.setdefault(match[0], f"<id{len(numbers) + 1}>")

    # etcdctl pads some IDs to 16 columns, so a leading zero becomes a space.
    text = re.sub(r"\b(Member|cluster) +(?=[0-9a-f]{13,16}\b)", r"\1 ", text)
    text = re.sub(r"\b[0-9a-f]{13,16}\b|\b\d{15,20}\b", named, text)
    return [line.rstrip() for line in text.split("\n")]


def run_script(
    script: Path,
    argv: tuple[str, ...],
    directory: Path,
    tool: str = "",
    lib: Path = HERE / "scripts" / "lib.sh",
    stdin: int = subprocess.DEVNULL,
) -> list[str]:
    """Runs a script with `tool` (default: etcdctl) against the server `argv`; returns its
    output."""
    etcdctl = tool or require("etcdctl")
    with make_cluster(directory, argv=argv, extra=["--bcrypt-cost=4"]) as cluster:
        server = cluster.servers[0]
        scratch = directory / "scratch"
        scratch.mkdir()
        done = subprocess.run(
            ["bash", str(script)],
            env={
                **os.environ,
                "ENDPOINT": server.endpoint,
                "ETCDCTL": etcdctl,
                "SCRATCH": str(scratch),
                "LIB": str(lib),
            },
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=150,
        )
        assert server.running, server.log()[-4000:]
        return normalize(
            done.stdout.decode(errors="backslashreplace"),
            {server.endpoint: "<endpoint>", f"127.0.0.1:{server.peer_port}": "<peer>"},
        )


def record_of(script: Path) -> Path:
    """Returns the path of the script's recorded output against etcd."""
    return HERE / "recorded" / f"{script.stem}.txt"


def recorded(script: Path) -> list[str]:
    return record_of(script).read_text().split("\n")


def unexplained(
    theirs: list[str], ours: list[str], explained: list[Difference]
) -> tuple[list[str], list[Difference]]:
    """Returns the diff hunks that have no entry, and the entries that match no hunk."""
    unused = list(explained)
    left = []
    matcher = difflib.SequenceMatcher(a=theirs, b=ours, autojunk=False)
    for tag, i1, i2, j1, j2 in matcher.get_opcodes():
        if tag == "equal":
            continue
        hunk = (tuple(theirs[i1:i2]), tuple(ours[j1:j2]))
        known = [d for d in explained if (d.theirs, d.ours) == hunk]
        if known:
            unused = [d for d in unused if d not in known]
            continue
        left += [f"  after: {theirs[i] if (i := i1 - 1) >= 0 else '(start)'}"]
        left += [f"-{line}" for line in hunk[0]] + [f"+{line}" for line in hunk[1]]
    return left, unused


@pytest.mark.nightly
@pytest.mark.parametrize("script", ALL_SCRIPTS, ids=lambda p: p.stem)
def test_recorded_output_matches_etcd(script: Path, tmp_path: Path) -> None:
    output = run_script(script, (require("etcd"),), tmp_path)
    if os.environ.get("KVSTORE_GOLDEN") == "rewrite":
        record_of(script).write_text("\n".join(output))
    assert output == recorded(script)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda p: p.stem)
def test_output_matches_etcd(script: Path, tmp_path: Path) -> None:
    ours = run_script(script, KVSTORE, tmp_path)
    explained = [
        d
        for d in read_differences((HERE / "DIFFERENCES.md").read_text())
        if d.script == script.stem
    ]
    left, unused = unexplained(recorded(script), ours, explained)
    assert not left, "not in DIFFERENCES.md:\n" + "\n".join(left)
    assert not unused, f"obsolete entries in DIFFERENCES.md: {unused}"
