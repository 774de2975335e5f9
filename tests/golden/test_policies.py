"""Golden tests of the output of the mesh commands.

The commands run in sequence against an in-process member. Some lines are setup steps: `+ payment-1
v1 identity` registers an instance, and `refused` connects a proxy that rejects its routes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.extensions.mesh.proxies import Proxy, RejectedResource, ResourceStatus
from tests.golden.runner import check
from tests.support.in_process.member_thread import MemberThread, member_thread

pytestmark = pytest.mark.integration


HERE = Path(__file__).parent / "policies"
FILES = sorted(HERE.glob("*.txt"))
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
ROUTES = "outbound|8080|payment.default.svc.cluster.local"


def proxies() -> list[Proxy]:
    """Returns two proxies that call payment. The second has rejected its latest routes."""
    refused = RejectedResource(
        "routes", ROUTES, "route: unknown cluster", ("VirtualService default/payment",)
    )
    return [
        Proxy(
            f"default/order/order-{number}", "envoy 1.40.2", "10.0.0.1:1", "", 0, 9,
            (ResourceStatus("routes", ROUTES, version, version == "b"),),
            (refused,) if version == "a" else (), (),
        )
        for number, version in enumerate("ba", 1)
    ]  # fmt: skip


def execute(member: MemberThread, command: str) -> Iterator[str]:
    if command.startswith("+ "):
        _, id_, version, *identity = command.split()
        member.register(id_, version, identity=bool(identity))
        return
    if command == "refused":
        member.connect("payment", *proxies())
        return
    typed, _, source = command.partition(" < ")
    result = member.type(typed, (HERE / source).read_text() if source else "")
    for line in result.stdout.splitlines():
        yield f"|{TIMESTAMP.sub('TIME', line)}"
    for line in result.stderr.splitlines():
        yield f"stderr|{line}"
    if result.exit_code:
        yield f"exit code {result.exit_code}"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_policies(path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(HERE)
    with member_thread(tmp_path) as member:
        check(path, lambda command: execute(member, command))
