"""Tests for the translation of mesh policies into resolver settings."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from kvstore.client import Client
from kvstore.client.registry import (
    ConsistentHash,
    Instance,
    LeastRequests,
    RetryPolicy,
    RoundRobin,
    ZoneAware,
)
from kvstore.client.registry.mesh_policy import (
    NO_MESH_POLICY,
    TrafficSplit,
    components_of,
    labels_of,
)
from kvstore.client.registry.outliers import OutlierPolicy, Outliers
from kvstore.extensions.mesh.policy import workloads
from kvstore.model import instances as model
from kvstore.pb import mesh_pb2 as pb
from tests.support.client.fake_registry import FakeRegistry
from tests.unit.client.registry.helpers import put

RANDOM = random.Random(5).random


def make_instance(id: str, version: str) -> Instance:
    return Instance(service="payment", id=id, address="h", ports={"p": 1}, version=version)


INSTANCES = (make_instance("a", "v1"), make_instance("b", "v1"), make_instance("c", "v2"))


def test_client_and_server_compute_the_same_labels() -> None:
    fields = {"version": "v1", "tags": ("blue",), "metadata": {"app": "x", "track": "canary"}}
    here = Instance(service="payment", id="a", address="h", ports={"p": 1}, **fields)
    there = model.Instance("default", "payment", "a", "h", {"p": 1}, **fields)
    assert labels_of(here) == workloads.labels_of(there)


def test_traffic_is_split_by_weight() -> None:
    split = TrafficSplit(
        [({"version": "v1"}, 90), ({"version": "v2"}, 10)], lambda: RoundRobin(RANDOM), RANDOM
    )
    found = Counter(split.pick(INSTANCES).id for _ in range(2_000))
    assert 130 < found["c"] < 270
    assert abs(found["a"] - found["b"]) <= 1
    assert split.pick(INSTANCES[:2]).version == "v1", "the empty subset must be skipped"
    assert split.pick(()) is None


def test_default_policy_matches_mesh_defaults() -> None:
    found = components_of(pb.CallPolicy(balance=pb.LEAST_REQUEST, attempts=3), "", RANDOM)
    assert isinstance(found.balancer, LeastRequests)
    assert found.retry == RetryPolicy()
    assert found.call_policy == NO_MESH_POLICY
    outliers = Outliers(found.outliers)
    outliers.members("abcd")
    assert not any(outliers.failed("a") for _ in range(100))


def test_all_policy_fields_are_translated() -> None:
    policy = pb.CallPolicy(
        shares=[pb.Share(labels={"version": "v1"}, weight=1)],
        elsewhere=["cart.default.svc.cluster.local"],
        timeout_ms=2_500,
        attempts=5,
        attempt_timeout_ms=500,
        backoff_ms=100,
        balance=pb.BY_KEY,
        prefers_near=True,
        outliers=pb.Outliers(failures=2, ejection_ms=30_000, max_percent=10),
        requests_max=7,
    )
    found = components_of(policy, "eu-1", RANDOM)
    assert isinstance(found.balancer, TrafficSplit)
    inner = found.balancer._shares[0][2]
    assert isinstance(inner, ZoneAware)
    assert isinstance(inner._inner, ConsistentHash)
    assert found.retry == RetryPolicy(attempts=5, first_s=0.1, attempt_s=0.5)
    assert found.outliers == OutlierPolicy(2, 30.0, 300.0, 10, least_ejected=1)
    assert found.call_policy.timeout_s == 2.5
    assert found.call_policy.other_hosts == ("cart.default.svc.cluster.local",)
    again = components_of(policy, "eu-1", RANDOM, found.call_policy)
    assert again.call_policy.bulkhead is found.call_policy.bulkhead, "the bulkhead must be reused"


def test_least_ejected_overrides_the_percentage_limit() -> None:
    outliers = Outliers(OutlierPolicy(1, max_ejected_percent=10, least_ejected=1))
    outliers.members("abc")
    assert [outliers.failed(id) for id in "abc"] == [True, False, False]


def test_resolver_works_if_server_has_no_mesh_api(
    fake: FakeRegistry, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    put(fake, "a")
    with client.registry.resolver("payment", caller="order") as resolver:
        assert resolver.call(lambda instance: instance.id, timeout=30) == "a"
    assert "calling default/payment without mesh policy" in caplog.text
