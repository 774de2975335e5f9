"""Tests name validation and the key layout."""

from __future__ import annotations

import re
from itertools import product

import pytest

from kvstore.model import names
from kvstore.model.names import InstanceName, ServiceName, ValidationError, is_instance_id, is_label
from kvstore.store.statemachine import StateMachineConfig


@pytest.mark.parametrize("name", ["a", "0", "payment", "a-b", "a" * 63, "x--y"])
def test_dns_labels(name: str) -> None:
    assert names.check_label(name, "service") == name


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("", "service name is required"),
        ("a" * 64, "64 characters .limit 63"),
        ("A", "not a DNS label"),
        ("-a", "not a DNS label"),
        ("a-", "not a DNS label"),
        ("a.b", "not a DNS label"),
        ("a\n", "not a DNS label"),
        ("ä", "not a DNS label"),
    ],
)
def test_invalid_dns_labels(name: str, message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        names.check_label(name, "service")


@pytest.mark.parametrize("name", ["payment-1", "10.0.0.1:80", "A_b", "x" * 128])
def test_instance_ids(name: str) -> None:
    assert names.check_instance_id(name) == name


@pytest.mark.parametrize("name", ["", "x" * 129, "a/b", "a b", "ä", "a\n"])
def test_invalid_instance_ids(name: str) -> None:
    with pytest.raises(ValidationError, match="instance"):
        names.check_instance_id(name)


def test_instance_key_round_trip() -> None:
    name = InstanceName("default", "payment", "payment-1")
    key = names.instance_key(name)
    assert key == b"/kvstore/services/default/payment/payment-1"
    assert names.split_key(key) == name
    assert key.startswith(names.service_prefix(name.of))
    assert str(name) == "default/payment/payment-1"
    assert str(name.of) == "default/payment"


@pytest.mark.parametrize("key", [b"a/b", b"a/b/c/d", b"A/b/c", b"a/B/c", b"a/b/", b"a/b/\xff"])
def test_invalid_instance_keys(key: bytes) -> None:
    with pytest.raises(ValidationError):
        names.split_key(names.SERVICES_PREFIX + key)


def test_keys_of_services_and_namespaces() -> None:
    service = ServiceName("a", "b")
    for make, prefix in (
        (names.settings_key, names.SETTINGS_PREFIX),
        (names.self_preservation_key, names.SELF_PRESERVATION_PREFIX),
    ):
        assert names.service_of_key(make(service), prefix) == service
        for wrong in (prefix + b"a", prefix + b"a/b/c", prefix + b"a/B"):
            with pytest.raises(ValidationError):
                names.service_of_key(wrong, prefix)
    assert names.namespace_of_key(names.namespace_key("team")) == "team"
    with pytest.raises(ValidationError):
        names.namespace_of_key(names.NAMESPACES_PREFIX + b"a/b")


def test_journal_covers_instance_keys() -> None:
    assert StateMachineConfig().journal_prefix == names.SERVICES_PREFIX


def test_checker_keys() -> None:
    assert names.checker_key(0xAB12) == b"/kvstore/checkers/ab12"
    assert names.checker_of_key(b"/kvstore/checkers/ab12") == 0xAB12
    for wrong in (b"", b"AB", b"ab/1", b"0123456789abcdef0", b"x", b"\xff"):
        with pytest.raises(ValidationError):
            names.checker_of_key(names.CHECKERS_PREFIX + wrong)


def test_labels_and_ids_follow_their_grammar() -> None:
    chars = [*map(chr, range(0x100)), "\u0661", "\ud800"]
    names = [form.format(char) for char, form in product(chars, ("{}", "a{}", "{}a", "a{}a"))]
    for name in (*names, "", "a" * 63, "a" * 64, "a" * 128, "a" * 129):
        assert is_label(name) == bool(re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", name))
        assert is_instance_id(name) == bool(re.fullmatch(r"[A-Za-z0-9._:-]{1,128}", name))
