"""Tests for endpoint parsing and rotation."""

from __future__ import annotations

import threading

import pytest

from kvstore.client.transport.endpoints import Endpoint, Rotation, parse_endpoints


@pytest.mark.parametrize(
    ("text", "target", "secure"),
    [
        ("host:1234", "host:1234", False),
        ("host", "host:2379", False),
        ("http://127.0.0.1:2379/", "127.0.0.1:2379", False),
        ("https://host:2379", "host:2379", True),
        ("https://host", "host:2379", True),
        ("[::1]:2379", "[::1]:2379", False),
        ("[::1]", "[::1]:2379", False),
        ("::1", "[::1]:2379", False),
        ("unix:///run/kv.sock", "unix:/run/kv.sock", False),
        ("unixs:///run/kv.sock", "unix:/run/kv.sock", True),
        (":1234", "localhost:1234", False),
        ("https://:1234", "localhost:1234", True),
        ("https://[127.0.0.1]:2379", "127.0.0.1:2379", True),
        ("HTTPS://host:2379", "host:2379", True),
        ("unix:/run/kv.sock", "unix:/run/kv.sock", False),
        ("unixs:localhost:2379", "unix:localhost:2379", True),
    ],
)
def test_parse(text: str, target: str, secure: bool) -> None:
    endpoint = Endpoint.parse(text)
    assert (endpoint.target, endpoint.secure, endpoint.text) == (target, secure, text)


@pytest.mark.parametrize(
    "text", ["ftp://host", "host:port", "host:0", "host:70000", "a b", ":", "unix://", "h/path"]
)
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        Endpoint.parse(text)


def test_a_login_in_an_endpoint_is_rejected_without_being_shown() -> None:
    with pytest.raises(ValueError, match="contains a login") as caught:
        Endpoint.parse("https://root:secret@host:2379")
    assert "secret" not in str(caught.value)


def test_secure_applies_only_without_a_scheme() -> None:
    assert Endpoint.parse("host", secure=True).secure
    assert not Endpoint.parse("http://host", secure=True).secure


def test_lists_are_split_and_deduplicated() -> None:
    assert [each.text for each in parse_endpoints("a:1, b:2,,a:1")] == ["a:1", "b:2"]
    assert len(parse_endpoints(["a", "b"])) == 2
    with pytest.raises(ValueError, match="no endpoint"):
        parse_endpoints(" , ")


def test_rotation_advances_once_per_failure() -> None:
    a, b, c = parse_endpoints("a,b,c")
    rotation = Rotation((a, b, c))
    assert rotation.current == a
    rotation.failed(b)  # ignored, because b is not the current endpoint
    assert rotation.current == a
    rotation.failed(a)
    rotation.failed(a)
    assert rotation.current == b
    rotation.failed(b)
    rotation.failed(c)
    assert rotation.current == a


def test_concurrent_failure_does_not_undo_replace() -> None:
    class Text(str):
        """A string that starts the concurrent `replace` when it is compared."""

        def __eq__(self, other: object) -> bool:
            if changing.ident is None:
                changing.start()
                changing.join(0.2)
            return super().__eq__(other)

        __hash__ = str.__hash__

    old, new = Endpoint(Text("old"), "old:1", False), Endpoint("new", "new:1", False)
    rotation = Rotation((old,))
    changing = threading.Thread(target=rotation.replace, args=((new,),))
    rotation.failed(Endpoint("old", "old:1", False))
    changing.join()
    assert rotation.all == (new,)


def test_replace_keeps_the_current_endpoint() -> None:
    a, b, c = parse_endpoints("a,b,c")
    rotation = Rotation((a, b))
    rotation.failed(a)
    rotation.replace((c, b))
    assert rotation.current == b
    rotation.replace((a, c))
    assert rotation.current == a
    assert rotation.all == (a, c)
