"""Tests thresholds, probe delays and the aggregation of checks."""

from __future__ import annotations

from itertools import accumulate

import pytest
from hypothesis import strategies as st

from kvstore.model.checks import limits
from kvstore.model.checks.spec import Check, TcpProbe
from kvstore.model.checks.thresholds import (
    CheckStatus,
    ProbeResult,
    ProbeVerdict,
    ThresholdState,
    next_delay_s,
    truncate_output,
    worst,
)
from tests.support.sizes import for_examples

WORDS = {"p": ProbeVerdict.PASSING, "w": ProbeVerdict.WARNING, "c": ProbeVerdict.CRITICAL}


def statuses(findings: str, *, healthy_after: int = 2, unhealthy_after: int = 3) -> str:
    """Returns one letter for the check's status after each result."""
    check = Check(TcpProbe(), healthy_after=healthy_after, unhealthy_after=unhealthy_after)
    rows = accumulate(
        findings,
        lambda tally, word: tally.after(check, ProbeResult(WORDS[word], "")),
        initial=ThresholdState(),
    )
    # STARTING, Up, dEgraded, Down
    letters = {
        CheckStatus.STARTING: "S",
        CheckStatus.UP: "U",
        CheckStatus.DEGRADED: "E",
        CheckStatus.DOWN: "D",
    }
    return "".join(letters[row.status] for row in list(rows)[1:])


def test_thresholds_count_consecutive_results() -> None:
    assert statuses("pp") == "SU"
    assert statuses("ppcc") == "SUUU"
    assert statuses("ppccc") == "SUUUD"
    assert statuses("ppccpccc") == "SUUUUUUD"
    assert statuses("ppcccp") == "SUUUDD"
    assert statuses("ppcccpp") == "SUUUDDU"
    assert statuses("ppcccpcpp") == "SUUUDDDDU"


def test_instance_stays_starting_until_first_pass() -> None:
    assert statuses("c" * 50 + "pp") == "S" * 51 + "U"
    assert statuses("cpcpcc", healthy_after=1) == "SUUUUU"


def test_warnings_degrade_immediately_and_count_as_success() -> None:
    assert statuses("ppw") == "SUE"
    assert statuses("ww") == "SE"
    assert statuses("ppwp") == "SUEU"
    assert statuses("ppccwcc") == "SUUUEEE"


@pytest.mark.integration
@for_examples(30, 200, st.text("pwc", max_size=60), st.integers(1, 5), st.integers(1, 5))
def test_status_changes_only_after_threshold(word: str, up: int, down: int) -> None:
    letters_seen = statuses(word, healthy_after=up, unhealthy_after=down)
    for end in range(1, len(word)):
        before, after = letters_seen[end - 1], letters_seen[end]
        if after == "D" and before != "D":
            assert word[: end + 1].endswith("c" * down)
        if before in "SD" and after in "UE":
            assert end + 1 >= up
            assert "c" not in word[end + 1 - up : end + 1]


@for_examples(
    30,
    200,
    st.floats(1, 3600),
    st.floats(0, 10),
    st.floats(0, 1),
    st.booleans(),
    st.sampled_from(CheckStatus),
)
def test_delays_stay_near_the_interval(
    interval_s: float, took_s: float, rng: float, eager: bool, status: CheckStatus
) -> None:
    check = Check(TcpProbe(), interval_s=interval_s)
    pause = next_delay_s(check, ThresholdState(status), took_s, rng, eager=eager)
    assert limits.DELAY_MIN_S <= pause <= interval_s * 1.1 + 1e-9
    if not (eager and status is CheckStatus.STARTING):
        assert pause >= min(interval_s * 0.9, interval_s * 0.9 - took_s) - 1e-9
    else:
        assert pause <= limits.STARTING_INTERVAL_S * 1.1 + 1e-9


def test_worst_status_wins() -> None:
    assert worst(()) is CheckStatus.UP
    assert worst((CheckStatus.UP, CheckStatus.DEGRADED)) is CheckStatus.DEGRADED
    assert worst((CheckStatus.DEGRADED, CheckStatus.STARTING)) is CheckStatus.STARTING
    assert worst((CheckStatus.STARTING, CheckStatus.DOWN, CheckStatus.UP)) is CheckStatus.DOWN


@for_examples(30, 200, st.binary(max_size=9000))
def test_output_is_decoded_and_truncated(output: bytes) -> None:
    text = truncate_output(output)
    assert len(text.encode()) <= limits.OUTPUT_BYTES_MAX
    assert text[:100] == output[: limits.OUTPUT_BYTES_MAX].decode("utf-8", "replace")[:100]
