"""Tests that the flag table has all of etcd's flags and defaults, and matches the reference
page."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.base.flag import FlagSupport
from kvstore.server.flagdoc import help_text, markdown
from kvstore.server.flags import FLAGS, FLAGS_BY_NAME
from kvstore.server.settings import UsageError, read_settings

ROOT = Path(__file__).parents[3]


def etcd_flags() -> dict[str, str]:
    lines = (ROOT / "tests/data/etcd_flags.txt").read_text().splitlines()
    pairs = [line.split(" ", 1) for line in lines if line and not line.startswith("#")]
    return {name: "" if default == "-" else default for name, default in pairs}


def test_table_has_every_etcd_flag_with_its_default() -> None:
    expected = etcd_flags()
    assert len(expected) > 120
    ours = {name: FLAGS_BY_NAME[name].default for name in expected if name in FLAGS_BY_NAME}
    # The corruption check and lease checkpoints are enabled by default, unlike in etcd.
    expected["experimental-enable-lease-checkpoint"] = "true"
    expected["experimental-compact-hash-check-enabled"] = "true"
    expected["cors"] = expected["host-whitelist"] = ""  # etcd lets every web page in
    assert ours == expected


def test_reference_page_is_up_to_date() -> None:
    assert (ROOT / "docs/reference/flags.md").read_text() == markdown(), (
        "run: python -m kvstore.server.flagdoc docs/reference/flags.md"
    )


def test_reference_page_lists_every_flag() -> None:
    text = markdown()
    assert [name for name in etcd_flags() if f"`--{name}`" not in text] == []


def test_help_lists_implemented_flags_and_extensions() -> None:
    shown = {line.split()[0] for line in help_text().splitlines() if line.startswith("  --")}
    assert shown == {
        f"--{flag.name}"
        for flag in FLAGS
        if flag.kind is FlagSupport.IMPLEMENTED or flag.is_extension
    }


def other_value(name: str) -> str:
    flag = FLAGS_BY_NAME[name]
    if name == "metrics":
        return "extensive"
    if flag.choices:
        return next(each for each in flag.choices if each != flag.default)
    return {
        "true|false": "false" if flag.default == "true" else "true",
        "number": "7",
        "duration": "77s",
        "text": "another",
        "list": "another",
    }[flag.type.value]


REFUSED = [name for name, flag in FLAGS_BY_NAME.items() if flag.kind is FlagSupport.UNSUPPORTED]
HARMLESS = [name for name, flag in FLAGS_BY_NAME.items() if flag.kind is FlagSupport.IGNORED]


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_flag_is_rejected_unless_it_has_its_default(name: str) -> None:
    flag = FLAGS_BY_NAME[name]
    with pytest.raises(UsageError, match="is not supported") as caught:
        read_settings([f"--{name}={other_value(name)}"], {})
    assert flag.reason in str(caught.value)
    assert f"--{name}" in str(caught.value)
    assert read_settings([f"--{name}={flag.default}"], {}).notes == ()


def test_values_that_etcd_rejects_are_rejected() -> None:
    for name in ("v2-deprecation", "discovery-fallback"):
        with pytest.raises(UsageError, match=f"--{name}: 'never' is not one of .*, "):
            read_settings([f"--{name}=never"], {})


@pytest.mark.parametrize("name", HARMLESS)
def test_ignored_flag_logs_one_warning(name: str) -> None:
    flag = FLAGS_BY_NAME[name]
    settings = read_settings([f"--{name}={other_value(name)}"], {})
    assert settings.notes == (f"--{name} has no effect: {flag.reason}",)
    assert read_settings([f"--{name}={flag.default}"], {}).notes == ()


@pytest.mark.parametrize(
    "name",
    sorted(
        n
        for n in etcd_flags()
        if any(
            word in n
            for word in ("cert", "tls", "crl", "cipher", "auth", "bcrypt", "key-file", "ca-file")
        )
        # These are for connections to the server itself, which it does not make.
        and n not in ("client-cert-file", "client-key-file")
    ),
)
def test_security_flags_are_never_ignored(name: str) -> None:
    assert FLAGS_BY_NAME[name].kind is not FlagSupport.IGNORED
