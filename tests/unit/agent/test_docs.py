"""Checks that the agent's documentation matches the code."""

from __future__ import annotations

import re
from pathlib import Path

from kvstore.agent.containers.labels import SUPPORTED_LABELS
from kvstore.agent.exits import EXIT_MEANINGS
from tests.support.agent_config import parse_config

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGE = (DOCS / "reference/agent.md").read_text()


def test_exit_codes() -> None:
    section = PAGE.split("## Exit codes of the agent")[1].split("\n## ")[0]
    rows = dict(re.findall(r"^\| (\d+) \| (.+) \|$", section, re.MULTILINE))
    assert rows == {str(int(code)): meaning for code, meaning in EXIT_MEANINGS.items()}


def test_example_file_parses() -> None:
    section = PAGE.split("## Configuration file")[1]
    text = section.split("```yaml\n")[1].split("```")[0]
    payment, db = parse_config(text).services
    assert [check.title for check in payment.checks] == ["ready", "tcp", "grpc", "cmd", "ttl"]
    assert (db.service, db.address) == ("db", "10.0.1.9")


def test_guide_example_parses() -> None:
    text = (DOCS / "how-to/agent.md").read_text().split("```yaml\n")[1].split("```")[0]
    assert [each.service for each in parse_config(text).services] == ["web", "db"]


def test_labels_of_containers() -> None:
    section = (DOCS / "how-to/docker.md").read_text().split("## Labels")[1].split("\n## ")[0]
    labels = set(re.findall(r"`kvstore\.([a-z.]+)=", section))
    assert labels == {*SUPPORTED_LABELS, "meta.team"}
