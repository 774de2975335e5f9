"""Tests the HTTP/1.1 response parser."""

from __future__ import annotations

import pytest

from kvstore.extensions.consul.federation.connection import BadResponseError, ResponseParser

OK = b"HTTP/1.1 200 OK\r\n"
RESPONSES = {
    "length": (OK + b"Content-Length: 5\r\nX-A: 1\r\nx-a: 2\r\n\r\nhello", b"hello", True),
    "chunks": (
        OK + b"Transfer-Encoding: chunked\r\n\r\n3\r\nhel\r\n2;a=b\r\nlo\r\n0\r\nX-T: 1\r\n\r\n",
        b"hello",
        True,
    ),
    "nothing": (OK + b"Content-Length: 0\r\n\r\n", b"", True),
    "no body": (b"HTTP/1.1 204 No Content\r\n\r\n", b"", True),
    "closing": (OK + b"Connection: Close\r\nContent-Length: 1\r\n\r\nx", b"x", False),
    "old": (b"HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\nx", b"x", False),
    "go on": (b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"Content-Length: 1\r\n\r\nx", b"x", True),
    "trailing data": (OK + b"Content-Length: 1\r\n\r\nxHTTP", b"x", False),
}


@pytest.mark.parametrize("name", RESPONSES)
def test_result_is_independent_of_chunking(name: str) -> None:
    data, body, keeps_alive = RESPONSES[name]
    for size in (1, 2, 7, len(data)):
        reply = ResponseParser()
        received = b"".join(reply.feed(data[at : at + size]) for at in range(0, len(data), size))
        assert (received, reply.done) == (body, True)
        if size == len(data):
            assert reply.keeps_alive is keeps_alive
        assert reply.head is not None
    if name == "length":
        assert reply.head.headers == {"content-length": "5", "x-a": "1, 2"}


def test_body_without_length_ends_at_eof() -> None:
    reply = ResponseParser()
    assert reply.feed(OK + b"\r\nhel") + reply.feed(b"lo") == b"hello"
    assert not reply.done
    reply.feed_eof()
    assert reply.done
    assert not reply.keeps_alive


def test_head_response_has_no_body() -> None:
    reply = ResponseParser(to_head=True)
    reply.feed(OK + b"Content-Length: 5\r\n\r\n")
    assert reply.done


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"SSH-2.0-x", "not HTTP"),
        (b"\x15\x03\x01\0\x02\x02", "not HTTP"),
        (b"HTTP/1.1 OK\r\n\r\n", "status line"),
        (OK + b"no colon\r\n\r\n", "header line"),
        (OK + b" folded: 1\r\n\r\n", "continuation line"),
        (OK + b"Content-Length: -1\r\n\r\n", "Content-Length"),
        (OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", "Content-Length"),
        (OK + b"Transfer-Encoding: gzip\r\n\r\n", "Transfer-Encoding"),
        (OK + b"Transfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n", "both"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\nx\r\n", "chunk header"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\nabc", "chunk footer"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n" + b"1" * 2000, "too long"),
        (OK + b"a: " + b"b" * 70_000, "too long"),
        (OK + b"a: " + b"b" * 70_000 + b"\r\n\r\n", "too long"),
        (b"HTTP/1.1 100 Continue\r\na: " + b"b" * 70_000 + b"\r\n\r\n", "too long"),
    ],
)
def test_invalid_responses_are_rejected(data: bytes, message: str) -> None:
    with pytest.raises(BadResponseError, match=message):
        ResponseParser().feed(data)


def test_truncated_response_is_rejected() -> None:
    for data in (b"", OK, OK + b"Content-Length: 5\r\n\r\nhell"):
        reply = ResponseParser()
        reply.feed(data)
        with pytest.raises(BadResponseError, match="closed before"):
            reply.feed_eof()
