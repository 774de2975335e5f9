"""Changes generated policies under steady traffic on open connections, and counts what fails.

A request that the old and the new policies both allow must succeed throughout. One that the new
policies reject must be rejected as soon as the Envoys have them.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from copy import copy
from itertools import cycle
from typing import NamedTuple

import yaml

from tests.support.policies.comparison import _predict
from tests.support.policies.generator import Generator
from tests.support.policies.model import Listener, Mesh, Outcome, Request, Resource
from tests.support.policies.testbed import Testbed
from tests.support.time_limits import QUIET

__all__ = ("run_transitions",)

_REQUESTS = 80
_INTERVAL_S = 0.001 if os.environ.get(QUIET) else 0.05
"""The delay between requests during a change."""


class _Case(NamedTuple):
    at: Listener
    request: Request
    was_allowed: bool
    is_allowed: bool
    is_steady: bool
    """Whether it is allowed throughout the change."""
    depends_on_connection: bool
    """Whether the change affects a setting that is fixed for a connection: path normalization, or
    the acceptance of TLS under DISABLE. An open connection serves one more request with the old
    setting. That may fail, but must not get past an authorization policy."""
    hops: int


def _combined(at_gateway: Mesh, at_sidecars: Mesh) -> Mesh:
    """Returns a mesh in which only some proxies have received a change."""
    mixed = copy(at_gateway)
    mixed.decide = lambda at, it: (at_gateway if at.is_gateway else at_sidecars).decide(at, it)
    return mixed


def _cases(bed: Testbed, generator: Generator, old: Mesh, new: Mesh) -> Iterator[_Case]:
    listeners = bed.layout.listeners.values()
    changes_modes = any(old.mtls_mode(at) != new.mtls_mode(at) for at in listeners)
    # A change of modes has no such states: members order its steps.
    between = () if changes_modes else (_combined(old, new), _combined(new, old))
    for _ in range(_REQUESTS):
        name, request = generator.request()
        states = [_predict(bed, each, name, request) for each in (old, *between, new)]
        before, after = states[0], states[-1]
        at, sent, _ = after.hops[0]
        if request.is_disguised or before.hops[0].request != sent:
            continue
        allowed = [each.outcome is Outcome.ALLOWED for each in states]
        paths = [[hop.decision.request.path for hop in each.hops] for each in (before, after)]
        is_renormalized = allowed[-1] and paths[0] != paths[1] and _is_ambiguous(request.path)
        is_tls_closed = after.outcome is Outcome.CLOSED and new.mtls_mode(at) == "DISABLE"
        is_fixed = is_renormalized or is_tls_closed
        is_steady = all(allowed) and not is_fixed
        yield _Case(at, sent, allowed[0], allowed[-1], is_steady, is_fixed, len(after.hops))


def _is_ambiguous(path: str) -> bool:
    return any(each in path.lower() for each in ("//", "%2f", "%5c"))


def _transition(
    bed: Testbed, cases: Sequence[_Case], resources: Sequence[Resource], counts: Counter[str]
) -> Counter[str]:
    """Changes the resources, and returns a count of each wrong result."""
    wrong: Counter[str] = Counter()

    def check(case: _Case, label: str) -> None:
        seen = bed.send(case.at, case.request)
        has_passed = bool(seen.delivered) or seen.response.startswith("200")
        counts[label] += 1
        if has_passed != case.is_allowed:
            wrong[f"{label}, but {seen}\n  {case.at}\n  {case.request}"] += 1

    for case in cases:
        bed.send(case.at, case.request)  # opens the connections
    with ThreadPoolExecutor(1) as pool:
        change = pool.submit(bed.change, resources)
        # Those with two hops go first, so that even a short change sees them.
        steady = cycle(sorted((it for it in cases if it.is_steady), key=lambda it: -it.hops))
        for case in steady:
            check(case, f"allowed during a change, {case.hops} hop(s)")
            if wait([change], _INTERVAL_S).done:
                break
        change.result()
    # The first request on a connection matters most, so those that must now be rejected go first.
    for case in sorted(cases, key=lambda it: (it.is_allowed, not it.was_allowed)):
        if case.depends_on_connection:
            bed.send(case.at, case.request)
        was, now = ("allowed" if it else "rejected" for it in (case.was_allowed, case.is_allowed))
        check(case, f"{was}, then {now}")
    return wrong


def run_transitions(bed: Testbed, seeds: Iterable[int], changes: Sequence[str]) -> Counter[str]:
    """Makes the changes for each seed, and returns the number of requests of each kind. A change
    is a mutual TLS mode, or `random`."""
    counts: Counter[str] = Counter()
    fixed = bed.layout.fixed_resources()
    for seed in seeds:
        generator = Generator(seed, bed.layout)
        before = generator.resources
        bed.configure(before)
        with bed.pooled():
            for step, change in enumerate(changes):
                is_random = change == "random"
                after = (
                    generator.changed(before) if is_random else generator.with_mode(before, change)
                )
                cases = [*_cases(bed, generator, Mesh([*before, *fixed]), Mesh([*after, *fixed]))]
                wrong = _transition(bed, cases, after, counts)
                assert not wrong, _report(seed, step, wrong, before, after)
                before = after
    return counts


def _report(
    seed: int, step: int, wrong: Counter[str], before: list[Resource], after: list[Resource]
) -> str:
    difference = {
        "removed": [each for each in before if each not in after],
        "added": [each for each in after if each not in before],
    }
    return "\n".join(
        (
            f"seed {seed}, change {step}: {wrong.total()} wrong results",
            *(f"{count} × {text}" for text, count in wrong.most_common(5)),
            yaml.safe_dump(difference, sort_keys=False, default_flow_style=None, width=100),
            f"Repeat it with KVSTORE_POLICY_SEED={seed} and -k few_transitions",
        )
    )
