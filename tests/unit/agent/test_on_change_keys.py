"""Tests for the parts of `service on-change` that handle keys and need no cluster."""

from __future__ import annotations

from kvstore.agent.on_change.key_watch import WATCHES_MAX, watch_groups
from kvstore.agent.on_change.protected_variables import is_protected


def test_a_prefix_absorbs_the_keys_and_prefixes_below_it() -> None:
    groups = watch_groups([b"/a/1", b"/b"], [b"/a/", b"/a/c/"])
    assert groups == [[(b"/a/", b"/a0")], [(b"/b", b"/b\0")]]
    assert watch_groups([], []) == []


def test_many_keys_share_watches_that_do_not_span_unrelated_prefixes() -> None:
    keys = [b"/%s/%d" % (name, number) for name in (b"a", b"z") for number in range(500)]
    groups = watch_groups(keys, [])
    assert len(groups) == WATCHES_MAX
    assert [start for group in groups for start, _ in group] == sorted(keys)
    assert all(group[0][0][:3] == group[-1][0][:3] for group in groups)


def test_variables_that_load_code_are_protected_and_ordinary_settings_are_not() -> None:
    dangerous = ["PATH", "LD_PRELOAD", "PYTHONPATH", "KVSTORE_TOKEN", "NODE_OPTIONS", "BASH_ENV"]
    assert all(map(is_protected, [*dangerous, "_JAVA_OPTIONS", "PERL5OPT", "HOME"]))
    assert not any(map(is_protected, ["DB_HOST", "LOG_PATH", "NODE_ENV", "LDAP_URL", "PATHS_0"]))
