"""Tests that a failed redirect or nested call does not make a request look unsent."""

from __future__ import annotations

import asyncio
import errno
import http.client
import http.server
import socket
import threading
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import aiohttp
import httpx
import pytest
import requests
import urllib3

from kvstore.client import Client, ConnectError
from kvstore.client.registry import CircuitOpenError, Instance, RetryPolicy
from tests.support.ports import free_ports


async def post_with_aiohttp(url: str) -> None:
    async with aiohttp.ClientSession() as session:
        await session.post(url)


async def post_with_httpx(url: str) -> None:
    async with httpx.AsyncClient(follow_redirects=True, timeout=30, verify=False) as session:
        await session.post(url)


POSTS: dict[str, Callable[[str], Any]] = {
    "requests": lambda url: requests.post(url, timeout=30),
    "httpx": lambda url: httpx.post(url, follow_redirects=True, timeout=30, verify=False),
    "urllib": lambda url: urllib.request.urlopen(url, b"", timeout=30),
    "urllib3": lambda url: urllib3.request("POST", url, retries=urllib3.Retry(connect=0, read=0)),
    "aiohttp": lambda url: asyncio.run(post_with_aiohttp(url)),
    "async httpx": lambda url: asyncio.run(post_with_httpx(url)),
}


@pytest.fixture
def redirecting_port() -> Iterator[int]:
    """Yields the port of a server that redirects to a closed port."""
    (closed,) = free_ports(1)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(303)
            self.send_header("Location", f"http://127.0.0.1:{closed}/")
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port
        server.shutdown()


def count_attempts(
    client: Client, port: int, work: Callable[[Instance], Any], *, idempotent: bool = False
) -> int:
    """Calls a service with three instances, on which `work` must fail."""
    for name in "abc":
        instance = Instance(service="s", id=name, address="127.0.0.1", ports={"http": port})
        client.registry.register_instance(instance)
    attempts: list[Instance] = []

    def attempt(instance: Instance) -> None:
        attempts.append(instance)
        work(instance)

    with (
        client.registry.resolver("s") as resolver,
        pytest.raises(
            (
                OSError,
                httpx.TransportError,
                urllib3.exceptions.HTTPError,
                CircuitOpenError,
                ConnectError,
            )
        ),
    ):
        resolver.call(attempt, idempotent=idempotent, retry=RetryPolicy(attempts=3))
    return len(attempts)


@pytest.mark.parametrize("library", POSTS)
def test_failed_redirect_is_not_retried(
    client: Client, redirecting_port: int, library: str
) -> None:
    assert count_attempts(client, redirecting_port, lambda i: POSTS[library](i.url("/"))) == 1


@pytest.mark.parametrize("library", POSTS)
def test_refused_idempotent_request_is_retried(client: Client, library: str) -> None:
    (port,) = free_ports(1)
    assert count_attempts(client, port, lambda i: POSTS[library](i.url("/")), idempotent=True) == 3


def test_refused_request_is_retried_if_the_library_follows_no_redirects(client: Client) -> None:
    def post(instance: Instance) -> None:
        http.client.HTTPConnection(instance.target_of("http"), timeout=30).request("POST", "/")

    assert count_attempts(client, free_ports(1)[0], post) == 3


def test_callback_can_declare_that_a_request_was_not_sent(client: Client) -> None:
    def post(instance: Instance) -> None:
        try:
            httpx.post(instance.url("/"), follow_redirects=False, verify=False)
        except httpx.ConnectError as error:
            raise ConnectError(str(error)) from error

    assert count_attempts(client, free_ports(1)[0], post) == 3


@pytest.mark.parametrize("library", POSTS)
def test_failed_redirect_to_the_instance_is_not_retried(client: Client, library: str) -> None:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            server.server_close()
            self.send_response(303)
            self.send_header("Location", "/result")
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert count_attempts(client, server.server_port, lambda i: POSTS[library](i.url("/"))) == 1


def test_unreachable_host_on_an_established_connection_is_not_retried(client: Client) -> None:
    read = Mock(side_effect=OSError(errno.EHOSTUNREACH, "no route to host"))
    assert count_attempts(client, 1, read) == 1


@pytest.mark.parametrize(("endpoint", "attempts"), [("localhost:1", 3), ("localhost:2379", 1)])
def test_connect_error_of_a_client_is_retried_only_for_the_instance(
    client: Client, endpoint: str, attempts: int
) -> None:
    work = Mock(side_effect=ConnectError("refused", endpoint=endpoint))
    assert count_attempts(client, 1, work) == attempts


def test_failed_nested_call_is_not_retried(client: Client) -> None:
    def nested(_instance: Instance) -> None:
        with client.registry.resolver("s") as resolver:
            resolver.call(
                lambda i: socket.create_connection((i.address, i.ports["http"])),
                retry=RetryPolicy(attempts=1),
            )

    assert count_attempts(client, free_ports(1)[0], nested) == 1


def test_rejection_inside_the_callback_is_not_retried(client: Client) -> None:
    def rejected(_instance: Instance) -> None:
        raise CircuitOpenError("open", retry_after_s=1.0)

    assert count_attempts(client, 1, rejected) == 1
