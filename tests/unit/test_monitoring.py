"""The alert rules and the dashboard agree with the documentation and the exported metrics."""

from __future__ import annotations

import re

from tests.support.builds import ROOT
from tests.support.external.monitoring import MONITORING, alert_rules, dashboard_queries
from tests.unit.test_docs import code

RULES = alert_rules()


def test_each_alert_links_to_a_section_of_the_troubleshooting_guide() -> None:
    page = "docs/how-to/troubleshooting.md"
    headings = re.findall(r"^## (.+)$", (ROOT / page).read_text(), re.MULTILINE)
    links = {
        f"{page}#" + re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings
    }
    assert {rule["annotations"]["runbook_url"] for rule in RULES} <= links


def test_the_manual_lists_each_alert_as_it_is_defined() -> None:
    manual = (ROOT / "docs/how-to/monitoring.md").read_text()
    rows = re.findall(
        r"^\| \[(Kvstore\w+)\]\((.+?)\) \| (\w+) \| .+ \| (\w+) \|$", manual, re.MULTILINE
    )
    assert rows == [
        (
            rule["alert"],
            rule["annotations"]["runbook_url"].removeprefix("docs/how-to/"),
            rule["labels"]["severity"],
            rule["for"],
        )
        for rule in RULES
    ]


def test_each_alert_has_a_rule_test_and_a_fault_test() -> None:
    for path in (MONITORING / "alerts_test.yml", ROOT / "tests/compat/deployment/test_alerts.py"):
        tested = set(re.findall(r'"(Kvstore\w+)"', path.read_text()))
        assert tested == {rule["alert"] for rule in RULES}, path


def test_queries_use_metrics_that_exist() -> None:
    queries = " ".join([*(rule["expr"] for rule in RULES), *dashboard_queries()])
    used = set(re.findall(r"\b(?:kvstore|etcd|grpc|os)_\w+", queries))
    defined = set(re.findall(r'"((?:kvstore|etcd|grpc|os)_\w+)"', code()))
    assert used
    assert {
        name for name in used - defined if re.sub("_(total|bucket)$", "", name) not in defined
    } == set()
