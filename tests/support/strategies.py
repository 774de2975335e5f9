"""Hypothesis strategies that are shared between test files."""

from __future__ import annotations

from hypothesis import strategies as st


def text(max_size: int | None = None) -> st.SearchStrategy[str]:
    """Generates the same strings as `st.text()`, which in a new clone takes seconds to find out
    that UTF-8 encodes everything but surrogates."""
    return st.text(st.characters(exclude_categories=["Cs"]), max_size=max_size)
