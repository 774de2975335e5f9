"""The files in deploy/monitoring, and a real Prometheus that runs them."""

from __future__ import annotations

import json
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.servers import Cluster, Server
from tests.support.time_limits import until
from tests.support.tools import require

MONITORING = ROOT / "deploy" / "monitoring"


def load(name: str) -> Any:
    """Parses a YAML file of deploy/monitoring."""
    return yaml.safe_load((MONITORING / name).read_text())


def alert_rules() -> list[dict[str, Any]]:
    return [rule for group in load("alerts.yml")["groups"] for rule in group["rules"]]


def dashboard_queries() -> list[str]:
    """Returns the queries of all panels, with the variables that Grafana would substitute."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    return [
        target["expr"]
        .replace("$job", "kvstore")
        .replace("$instance", ".*")
        .replace("$__rate_interval", "1m")
        for panel in panels
        for target in panel.get("targets", ())
    ]


class Prometheus:
    """A client of Prometheus's HTTP API."""

    def __init__(self, address: str) -> None:
        self._address = address

    def _get(self, path: str) -> Any:
        with urllib.request.urlopen(
            f"http://{self._address}/api/v1/{path}", timeout=30
        ) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[Any]:
        return list(self._get("query?" + urllib.parse.urlencode({"query": expression}))["result"])

    def has_scraped(self, members: int) -> bool:
        try:
            return len(self.query("count_over_time(kvstore_raft_term[1m]) > 2")) == members
        except OSError:
            return False

    def alerts(self, name: str) -> list[Any]:
        """Returns the pending and firing alerts of a rule."""
        return [
            each for each in self._get("alerts")["alerts"] if each["labels"]["alertname"] == name
        ]

    def fires(self, name: str, timeout_s: float = 15.0) -> Any:
        """Waits until the rule fires, and returns its only alert."""
        until(lambda: any(each["state"] == "firing" for each in self.alerts(name)), name, timeout_s)
        [alert] = self.alerts(name)
        return alert

    def resolves(self, name: str) -> None:
        until(lambda: not self.alerts(name), f"{name} is resolved")


def set_targets(directory: Path, servers: Sequence[Server]) -> None:
    """Sets the members that service discovery finds."""
    targets = [f"127.0.0.1:{server.http_port}" for server in servers]
    (directory / "targets.new").write_text(json.dumps([{"targets": targets}]))
    (directory / "targets.new").replace(directory / "targets.json")


@contextmanager
def prometheus(directory: Path, cluster: Cluster) -> Iterator[Prometheus]:
    """Runs the shipped configuration, changing only the targets, the intervals and `for`."""
    config, rules = load("prometheus.yml"), load("alerts.yml")
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "500ms"}
    del config["scrape_configs"][0]["static_configs"]
    config["scrape_configs"][0]["file_sd_configs"] = [{"files": ["targets.json"]}]
    set_targets(directory, cluster.servers)
    for group in rules["groups"]:
        for rule in group["rules"]:
            rule["for"] = "1s"
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (directory / "alerts.yml").write_text(yaml.safe_dump(rules))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [require("prometheus"), f"--web.listen-address={address}", "--log.level=warn"]
    # Debian's build defaults to the system's configuration and data.
    command += ["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus-data"]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            client = Prometheus(address)
            members = len(cluster.servers)
            until(lambda: client.has_scraped(members), "Prometheus has scraped all members")
            yield client
        finally:
            process.kill()
