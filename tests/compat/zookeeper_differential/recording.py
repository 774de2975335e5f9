"""Records ZooKeeper's transcripts of the quick scripts, for tests that run without Java."""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.compat.zookeeper_differential.runner import random_round, record, zookeeper
from tests.compat.zookeeper_differential.scenarios import SCENARIOS, SECURED_SCENARIOS, UNRECORDED
from tests.support.zookeeper.security import Security

RECORDING = Path(__file__).with_name("recorded.txt")
SCRIPTS = {name: script for name, script in SCENARIOS.items() if script not in UNRECORDED}
SCRIPTS["round"] = random_round(seed=1, number=0)


def recorded() -> dict[str, list[str]]:
    sections = (text.splitlines() for text in RECORDING.read_text().split("\n\n"))
    return {lines[0].removeprefix("# "): lines[1:] for lines in sections}


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, zookeeper(Path(directory)) as ports:
        sections = [[f"# {name}", *record(script, ports).lines] for name, script in SCRIPTS.items()]
    with tempfile.TemporaryDirectory() as directory:
        security = Security(Path(directory))
        with zookeeper(Path(directory), 1, security) as ports:
            for name, script in SECURED_SCENARIOS.items():
                sections.append([f"# {name}", *record(script, ports, security).lines])
    RECORDING.write_text("\n\n".join(map("\n".join, sections)) + "\n")


if __name__ == "__main__":
    main()
