"""Tests for the rule that decides which peer URLs bypass clients' credentials."""

import pytest

from kvstore.base.network.peer_policy import PeerPolicy

LOCAL = ["http://127.0.0.2:1", "http://[::1]:1", "http://LocalHost:1", "unix://a:1", "unixs:///a"]
PLAINTEXT = ["http://0.0.0.0:1", "http://[::]:1", "http://unix.example:1", "http://localhost.a:1"]
TLS = ["https://10.0.0.1:1"]


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        (PeerPolicy(), PLAINTEXT + TLS),
        (PeerPolicy(verifies_peers=True), PLAINTEXT),
        (PeerPolicy(allows_unauthenticated=True), []),
    ],
)
def test_unprotected_urls(policy: PeerPolicy, expected: list[str]) -> None:
    assert policy.unprotected(LOCAL + PLAINTEXT + TLS) == expected
