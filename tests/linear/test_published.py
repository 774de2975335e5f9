"""Tests the search against the published verdicts of 102 register and 6 key-value histories."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.linear import published, wgl
from tests.linear.history import Operation
from tests.linear.models import RegisterModel, TextMapModel
from tests.linear.result import Verdict
from tests.sim.campaigns import counts


def disagreements(
    verdicts: dict[str, bool],
    read: Callable[[str], list[Operation]],
    model: wgl.Model[str] | wgl.Model[tuple[int, ...]],
) -> list[str]:
    wrong: list[str] = []
    for name, legal in verdicts.items():
        verdict = wgl.check(model, read(name)).verdict
        if verdict is not (Verdict.LEGAL if legal else Verdict.ILLEGAL):
            wrong.append(f"{name}: {verdict.value}")
    return wrong


def check_registers(names: slice) -> None:
    verdicts = dict(list(published.register_verdicts().items())[names])
    counts.record("linear", histories=len(verdicts), published_histories=len(verdicts))
    assert disagreements(verdicts, published.register_history, RegisterModel()) == []


def check_string_maps(names: slice) -> None:
    verdicts = dict(list(published.text_verdicts().items())[names])
    counts.record("linear", histories=len(verdicts), published_histories=len(verdicts))
    assert disagreements(verdicts, published.text_history, TextMapModel()) == []


def test_all_published_verdicts_are_present() -> None:
    registers, string_maps = published.register_verdicts(), published.text_verdicts()
    assert (len(registers), sum(registers.values())) == (102, 23)
    assert (len(string_maps), sum(string_maps.values())) == (6, 3)


def test_sample_histories_match_published_verdicts() -> None:
    check_registers(slice(10, 40))
    check_string_maps(slice(4))


@pytest.mark.nightly
def test_register_histories_match_published_verdicts() -> None:
    check_registers(slice(None))


@pytest.mark.nightly
def test_key_value_histories_match_published_verdicts() -> None:
    check_string_maps(slice(None))


@pytest.mark.parametrize(("name", "count"), [("etcd_000.log", 85), ("c01-ok.txt", 58)])
def test_parser_reads_every_operation(name: str, count: int) -> None:
    read = published.register_history if name.endswith(".log") else published.text_history
    assert len(read(name)) == count
