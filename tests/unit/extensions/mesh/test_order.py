"""Tests of route ordering within and between the VirtualServices of a host."""

from __future__ import annotations

import re
from random import Random

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.gateway.host_routes import longest_first
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.routing import HttpMatch, HttpRoute
from tests.support.sizes import sized

PATHS = ("/", "/a", "/A", "/a/b", "/a/b/c", "/b", "/b/a")


def route(name: str, *paths: str, how: Match = Match.PREFIX, **more: object) -> HttpRoute:
    matches = tuple(HttpMatch(uri=StringMatch(how, path), **more) for path in paths)  # type: ignore[arg-type]
    return HttpRoute(name, match=matches)


def order(*documents: list[HttpRoute]) -> str:
    return " ".join(each.name for _, each in longest_first(documents))


def test_the_longest_path_comes_first() -> None:
    pay, cards = route("pay", "/pay"), route("cards", "/pay/cards")
    rest, exact = HttpRoute("rest"), route("exact", "/pay", how=Match.EXACT)
    assert order([pay, rest], [cards], [exact]) == "cards exact pay rest"
    assert order([route("older", "/pay")], [pay]) == "older pay"
    assert order([HttpRoute("older")], [route("newer", "/")]) == "older newer"
    # A single resource keeps its order.
    assert order([pay, cards]) == "pay cards"
    # An earlier overlapping route moves up with the longer path; unrelated routes do not.
    picky = route("picky", "/p", headers={"x": StringMatch(Match.PRESENT)})
    assert order([pay], [route("other", "/x"), picky, cards]) == "picky cards pay other"


def fits(found: HttpRoute, path: str, *, has_header: bool) -> bool:
    def one(match: HttpMatch) -> bool:
        if match.headers and not has_header:
            return False
        if match.uri is None:
            return True
        text, asked = match.uri.text, path
        if match.uri.how is Match.REGEX:
            return re.fullmatch(text, path) is not None
        if match.ignore_uri_case:
            text, asked = text.lower(), path.lower()
        if match.uri.how is Match.PATH:
            return f"{asked}/".startswith(f"{text.rstrip('/')}/")
        return asked == text if match.uri.how is Match.EXACT else asked.startswith(text)

    return any(map(one, found.match or (HttpMatch(),)))


@pytest.mark.integration
@sized("seeds", 30, 100)
def test_each_resource_keeps_its_own_order(seeds: int) -> None:
    for seed in range(seeds):
        check_order(seed)


def check_order(seed: int) -> None:
    random = Random(seed)

    def made(name: str) -> HttpRoute:
        if random.random() < 0.1:
            return HttpRoute(name)
        how = random.choice((Match.PREFIX, Match.PATH, Match.EXACT, Match.REGEX))
        paths = random.sample(PATHS, random.randint(1, 2))
        headers = {"x": StringMatch(Match.PRESENT)} if random.random() < 0.3 else {}
        return route(name, *paths, how=how, headers=headers, ignore_uri_case=random.random() < 0.2)

    documents = [[made(f"{n}.{at}") for at in range(random.randint(1, 6))] for n in range(3)]
    found = longest_first(documents)
    for path in (*PATHS, "/a/x", "/A/B", "/a/b/c/d", "/none"):
        for has_header in (False, True):
            for number, routes in enumerate(documents):
                before = [it.name for it in routes if fits(it, path, has_header=has_header)]
                after = [
                    it.name
                    for at, it in found
                    if at == number and fits(it, path, has_header=has_header)
                ]
                assert before[:1] == after[:1], (seed, path)
