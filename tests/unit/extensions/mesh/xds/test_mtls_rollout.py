"""Tests the stages in which a change of mutual TLS modes is served, in virtual time."""

from __future__ import annotations

import asyncio
from functools import cache
from itertools import groupby

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.listener.v3.listener_pb2 import Listener

from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.plaintext_callers import workload_policies_of
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.xds.mtls_rollout import STAGE_S, MtlsRollout
from tests.support.event_loops import run_simulated
from tests.support.mesh.samples import SHOP, sidecar
from tests.unit.extensions.mesh.builders import document

INBOUND = {"8080": {"listen": "10.0.0.5:8080", "to": "127.0.0.1:8080", "name": "http"}}
TICK_S = 0.1


def policies(payment: str, cart: str = "PERMISSIVE") -> Policies:
    return Policies(
        document("pa", f"selector: {{matchLabels: {{app: {name}}}}}\nmtls: {{mode: {mode}}}", name)
        for name, mode in (("payment", payment), ("cart", cart))
    )


@cache
def transports(served: Policies) -> str:
    """Describes what callers send to `payment`, and what its sidecar accepts."""
    translation = Translation(served, SHOP)
    name = "outbound|8080||payment.shop.svc.cluster.local"
    endpoints = translation.build(ResourceType.ENDPOINTS, name, sidecar()).resource
    server = sidecar("payment", inbound=INBOUND)
    listener = translation.build(ResourceType.LISTENER, "inbound|8080", server).resource
    assert endpoints and listener
    names = (each.name for each in Listener.FromString(listener.body).filter_chains)
    chains = [name for name in names if name != "relayed"]  # a variant of `mutual-tls`
    sent = "mutual-tls" if b"tlsMode" in endpoints.body else "plain"
    return f"{sent} to {'both' if len(chains) > 1 else chains[0]}"


def observe(*versions: Policies) -> list[tuple[str, float]]:
    """Stores one version per tick. Returns each state, with its start after the first change."""

    async def main() -> list[str]:
        rollout = MtlsRollout(lambda: None)
        states = []
        for tick in range(len(versions) + 45):
            states.append(transports(await rollout.staged(versions[min(tick, len(versions) - 1)])))
            await asyncio.sleep(TICK_S)
        assert await rollout.staged(versions[-1]) is versions[-1]
        return states

    groups = groupby(enumerate(run_simulated(main())), key=lambda each: each[1])
    return [(state, (next(ticks)[0] - 1) * TICK_S) for state, ticks in groups][1:]


@pytest.mark.parametrize(
    ("modes", "states"),
    [
        ("DISABLE PERMISSIVE", ["plain to both", "mutual-tls to both"]),
        ("DISABLE STRICT", ["plain to both", "mutual-tls to both", "mutual-tls to mutual-tls"]),
        ("PERMISSIVE DISABLE", ["plain to both", "plain to plain"]),
        ("STRICT DISABLE", ["mutual-tls to both", "plain to both", "plain to plain"]),
        (
            "DISABLE PERMISSIVE STRICT",
            ["plain to both", "mutual-tls to both", "mutual-tls to mutual-tls"],
        ),
        (
            "DISABLE STRICT DISABLE",
            ["plain to both", "mutual-tls to both", "plain to both", "plain to plain"],
        ),
    ],
)
def test_servers_always_accept_what_callers_send(modes: str, states: list[str]) -> None:
    assert [state for state, _ in observe(*map(policies, modes.split()))] == states


def test_stages_take_two_seconds() -> None:
    starts = [at_s for _, at_s in observe(policies("DISABLE"), policies("STRICT"))]
    assert starts == pytest.approx([0, 2, 4], abs=1.5 * TICK_S)


def test_a_member_that_skips_a_version_stays_in_step() -> None:
    first, second = policies("DISABLE"), policies("DISABLE", "STRICT")
    last = policies("STRICT", "STRICT")
    assert observe(first, second, last) == observe(first, first, last)


def test_further_changes_do_not_postpone_strict() -> None:
    churn = [policies("STRICT", cart) for cart in ("DISABLE", "STRICT") * 20]
    *_, (state, at_s) = observe(policies("DISABLE"), *churn)
    assert state == "mutual-tls to mutual-tls"
    assert at_s < 4.2


@pytest.mark.parametrize("cart", ["PERMISSIVE", "DISABLE"])
def test_permissive_becomes_strict_at_once(cart: str) -> None:
    states = observe(policies("PERMISSIVE"), policies("STRICT", cart))
    assert states == [("mutual-tls to mutual-tls", 0)]


def test_other_policies_are_not_held_back() -> None:
    async def main() -> None:
        rollout = MtlsRollout(lambda: None)
        await rollout.staged(policies("DISABLE"))
        denial = document("ap", "action: DENY\nrules: [{}]")
        served = await rollout.staged(Policies([*policies("STRICT").resources, denial]))
        assert transports(served) == "plain to both"
        assert served.authorization_policies == [denial]

    run_simulated(main())


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("UNSET", "DISABLE", [False, False, False]),
        ("DISABLE", "UNSET", [False, False, True]),
        ("STRICT", "UNSET", [True, True, True]),
    ],
)
def test_rules_on_identities_deny_only_unexpected_plaintext(before, after, expected) -> None:
    """Another workload's DISABLE makes each of these changes take three stages."""
    denial = document("ap", "action: DENY\nrules: [{from: [{source: {namespaces: [other]}}]}]")

    def version(mode: str) -> Policies:
        return Policies([*policies(mode, cart="DISABLE").resources, denial])

    async def main() -> list[bool]:
        rollout, stored, denies = MtlsRollout(lambda: None), version(after), []
        await rollout.staged(version(before))
        for _ in range(3):
            served = await rollout.staged(stored)
            (applied,) = workload_policies_of(served, "shop", {"app": "payment"}, 8080)
            denies.append(applied is not denial)
            await asyncio.sleep(STAGE_S + TICK_S)
        return denies

    assert run_simulated(main()) == expected
