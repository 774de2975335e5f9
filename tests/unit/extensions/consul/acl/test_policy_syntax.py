"""Policies with repeated settings and extra commas grant what they do in Consul 1.7.3."""

import pytest

from kvstore.extensions.consul.acl.rules import parse_rules


@pytest.mark.parametrize(
    ("text", "granted"),
    [
        ('operator = "write"\noperator = "read"', "operator READ"),
        ('operator = "bad"\noperator = "write",', "operator WRITE"),
        ('operator = "write"\noperator = ""', ""),
        ('operator = "write" Operator = "read"', "operator READ"),
        ('operator = "write" Operator = "write" operator = "read"', "operator READ"),
        ('key "a" { policy = "write" policy = "read" },', "key READ"),
        ('key "a" { policy = "deny" }, key "a" { policy = "write" }', "key DENY, key WRITE"),
        ('{"operator": "write", "operator": "read",}', "operator READ"),
        (
            '{"key": {"a": {"policy": "deny"}}, "key": {"a": {"policy": "write"}}}',
            "key DENY, key WRITE",
        ),
    ],
)
def test_granted_access(text, granted):
    rules = parse_rules(text).rules
    assert ", ".join(f"{resource} {access.name}" for resource, _, _, access in rules) == granted


@pytest.mark.parametrize(
    "text",
    [
        'key "a" { policy = "deny" } key = ""',
        '{"key": {"a": {"policy": "deny"}}, "key": null}',
        '{"operator": "write"}, "key": {"a": {"policy": "deny"}}}',
        '{"operator": "write"',
    ],
)
def test_a_policy_is_rejected_rather_than_losing_rules(text):
    with pytest.raises(ValueError, match=r"must be a block|line 1: unexpected"):
        parse_rules(text)
