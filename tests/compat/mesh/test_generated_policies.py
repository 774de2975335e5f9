"""Tests that real Envoys and `mesh explain` agree with a model of Istio on random security
policies, and that changing the policies fails no request that stays allowed.

For a long run, use `python -m tests.sim.nightly policies`. `KVSTORE_POLICY_SEED=7` reruns one seed.
"""

from __future__ import annotations

import ast
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.sim.campaigns import counts
from tests.support.mesh.envoys import envoy
from tests.support.policies import model
from tests.support.policies.comparison import compare_seeds
from tests.support.policies.layout import GATEWAY_API_HOSTS, PROVIDERS, host_of, resource
from tests.support.policies.model import Outcome, Request
from tests.support.policies.testbed import Testbed
from tests.support.policies.transitions import run_transitions
from tests.support.runner import nightly_seeds
from tests.support.sizes import nightly

pytestmark = [pytest.mark.integration, pytest.mark.compat]

REQUESTS = 60
"""The number of requests per configuration."""
SEEDS = (1, 2, 4, 10, 100, 319)
"""Seeds that together cover `EXPECTED`. Select new ones after changing the generator."""
QUICK_SEEDS = (1, 3, 4, 10, 18, 319)
"""Like `SEEDS`, with half of the requests."""
BATCHES = 2
SEEDS_IN_A_BATCH = 100

EXPECTED = (
    *Outcome,
    "through gateway and sidecar",
    "several providers consulted",
    "allowed with a valid token",
    "allowed with a normalized path",
    "routed by a claim",
    "disguised as TCP",
    *(
        f"{proxy} {protocol}: {outcome}"
        for proxy in ("sidecar", "gateway")
        for protocol in ("HTTP", "TCP")
        for outcome in (Outcome.ALLOWED, Outcome.CUSTOM_DENIED, Outcome.DENIED, Outcome.NOT_ALLOWED)
    ),
)
"""The cases that each run must cover."""
CHANGES = ("DISABLE", "STRICT", *("random",) * 4)
TRANSITION_SEEDS = (46,)
"""Seeds in which the gateway sends requests to `payment`, and no other policy sets its mode."""


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testbed]:
    envoy()
    with ExitStack() as stack:
        yield Testbed(tmp_path_factory.mktemp("policies"), stack)


def check_coverage(found: Counter[str]) -> None:
    print("".join(f"\n{count:>7}  {label}" for label, count in sorted(found.items())))
    assert [each for each in EXPECTED if not found[each]] == []


@pytest.mark.parametrize(
    ("seeds", "requests"), [(QUICK_SEEDS, REQUESTS // 2), nightly(SEEDS, REQUESTS)]
)
def test_a_few_seeds(bed: Testbed, seeds: Sequence[int], requests: int) -> None:
    if seed := os.environ.get("KVSTORE_POLICY_SEED"):
        assert compare_seeds(bed, [int(seed)], REQUESTS)["requests"] == REQUESTS
    else:
        check_coverage(compare_seeds(bed, seeds, requests))


@pytest.mark.nightly
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("batch", range(BATCHES))
def test_fresh_seeds(bed: Testbed, batch: int) -> None:
    found = compare_seeds(
        bed, nightly_seeds.fresh(BATCHES * SEEDS_IN_A_BATCH)[batch::BATCHES], REQUESTS
    )
    counts.record("policies", **found)
    check_coverage(found)


def test_an_allow_policy_for_one_gateway_does_not_open_another(bed: Testbed) -> None:
    target = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "public"}
    bed.configure(
        [
            resource("AuthorizationPolicy", "edge", "a", {"targetRefs": [target], "rules": [{}]}),
            resource("AuthorizationPolicy", "istio-system", "allow-nothing", {}),
        ]
    )
    found = {
        name: bed.send(bed.layout.listeners[name], Request(host=host)).response
        for name, host in GATEWAY_API_HOSTS.items()
    }
    assert found == {"public": "200 application", "partner": "403 RBAC: access denied"}


def check_transitions(found: Counter[str]) -> None:
    print("".join(f"\n{count:>7}  {label}" for label, count in sorted(found.items())))
    assert found["allowed, then rejected"]
    assert found["rejected, then allowed"]
    assert found["allowed during a change, 2 hop(s)"]


def test_a_few_transitions(bed: Testbed) -> None:
    if seed := os.environ.get("KVSTORE_POLICY_SEED"):
        assert run_transitions(bed, [int(seed)], CHANGES)
    else:
        check_transitions(run_transitions(bed, TRANSITION_SEEDS, CHANGES[:3]))


@pytest.mark.parametrize("modes", [("PERMISSIVE", "DISABLE"), ("DISABLE", "PERMISSIVE")])
@pytest.mark.parametrize(
    ("listener", "provider", "response"),
    [
        ("payment", "a-http", "200 application"),
        ("payment", "b-grpc", "200 application"),
        ("payment-tcp", "b-grpc", "echo"),
    ],
)
def test_a_check_in_flight_survives_a_change_of_mode(
    bed: Testbed, monkeypatch, modes, listener, provider, response
) -> None:
    """Seed 2082301 found this by chance. Here, the provider responds only after the change."""
    monkeypatch.setattr("kvstore.extensions.mesh.xds.mtls_rollout.STAGE_S", 0)
    server = {"service": host_of(provider), "port": 9000}
    entry = {"name": provider, f"envoyExtAuthz{PROVIDERS[provider]}": server}
    settings = {"meshConfig": {"extensionProviders": [entry]}}
    custom = {"action": "CUSTOM", "provider": {"name": provider}, "rules": [{}]}
    before, after = (
        [
            resource("IstioOperator", "istio-system", "istio", settings),
            resource("AuthorizationPolicy", "shop", "custom", custom),
            resource("PeerAuthentication", "edge", "mode", {"mtls": {"mode": mode}}),
        ]
        for mode in modes
    )

    class AllowsAfterTheChange(dict):
        def __missing__(self, name: str) -> str:
            bed.change(after)
            return "allow"

    bed.configure(before)
    request = Request(host="payment", providers=AllowsAfterTheChange())
    seen = bed.send(bed.layout.listeners[listener], request)
    assert (seen.response, seen.consulted) == (response, (provider,))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 75], ids=["dot segments and a rewrite", "aliased domain"])
def test_transitions_with_rare_policies(bed: Testbed, seed: int) -> None:
    assert run_transitions(bed, [seed], CHANGES)


@pytest.mark.nightly
@pytest.mark.timeout(3600)  # each change of mode takes four seconds
def test_fresh_transitions(bed: Testbed) -> None:
    check_transitions(run_transitions(bed, nightly_seeds.fresh(SEEDS_IN_A_BATCH), CHANGES))


@pytest.mark.nightly
def test_a_disagreement_is_reported_with_a_minimal_configuration(
    bed: Testbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Withholds DENY policies from the member to simulate a translation bug."""
    configure = bed.configure
    monkeypatch.setattr(
        bed,
        "configure",
        lambda resources: configure([it for it in resources if it["spec"].get("action") != "DENY"]),
    )
    with pytest.raises(AssertionError, match=r"^seed \d+: .*\n  model.*denied") as raised:
        compare_seeds(bed, SEEDS, REQUESTS)
    assert str(raised.value).count("kind: AuthorizationPolicy") == 1
    assert "action: DENY" in str(raised.value)
    assert "kind: PeerAuthentication" not in str(raised.value)


def test_the_model_is_independent_of_the_product() -> None:
    nodes = list(ast.walk(ast.parse(Path(model.__file__).read_text())))
    modules = [each.module or "" for each in nodes if isinstance(each, ast.ImportFrom)]
    modules += [it.name for each in nodes if isinstance(each, ast.Import) for it in each.names]
    assert modules
    assert [each for each in modules if each.startswith(("kvstore", "tests"))] == []
