"""The audit log describes requests that are too large to record or to accept."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.contract.drivers import new_name
from tests.contract.limit_cases import (
    addresses,
    new_node,
    register,
)
from tests.contract.metered_client import (
    KV,
    Client,
    metered,
)
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zk

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with metered(tmp_path_factory.mktemp("audit")) as client:
        yield client


def test_audit_log_counts_the_operations_that_it_omits(client: Client) -> None:
    path = new_node(client)
    assert client.zookeeper(zk.multi([zk.check(path), zk.set_data(path, b"")] * 300))

    def recorded() -> list[dict[str, Any]]:
        lines = client.member.audit_lines()
        return [each for each in lines if (each.get("nodes") or [{}])[0].get("path") == path]

    (line,) = until(recorded, "the multi is recorded")
    assert (len(line["nodes"]), line["nodes_omitted"]) == (256, 44)


def test_audit_log_describes_a_request_that_its_error_quotes(client: Client) -> None:
    address = "request is too large"
    assert not register(client, address=address)
    until(
        lambda: any(each.get("address") == address for each in client.member.audit_lines()),
        "the registration is recorded with its fields",
    )


def test_audit_log_records_the_key_of_an_oversized_put(client: Client) -> None:
    key = new_name()
    assert not client.rpc(KV + "Put", key=key.encode(), value=bytes(1_600_000))
    until(
        lambda: any(each.get("key") == key for each in client.member.audit_lines()),
        "the put is recorded with its key",
    )


def test_audit_log_counts_the_acl_entries_that_it_omits(client: Client) -> None:
    path = f"/{new_name()}"
    assert client.zookeeper(zk.create(path, acl=addresses(300)))
    (line,) = until(
        lambda: [each for each in client.member.audit_lines() if each.get("path") == path],
        "the node is recorded",
    )
    assert (len(line["acl"]), line["acl_omitted"]) == (256, 44)
