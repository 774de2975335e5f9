"""Tests that a failed redirect or nested call does not make a request look unsent."""

from __future__ import annotations

import http.server
import threading
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest
import requests

from kvstore.client import Client
from kvstore.client.registry import CircuitOpenError, Instance, RetryPolicy
from tests.support.ports import free_ports

POSTS: dict[str, Callable[[str], Any]] = {
    "requests": lambda url: requests.post(url, timeout=30),
    "httpx": lambda url: httpx.post(url, follow_redirects=True, timeout=30, verify=False),
    "urllib": lambda url: urllib.request.urlopen(url, b"", timeout=30),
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


def count_attempts(client: Client, port: int, work: Callable[[Instance], Any]) -> int:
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
        pytest.raises((OSError, httpx.ConnectError, CircuitOpenError)),
    ):
        resolver.call(attempt, retry=RetryPolicy(attempts=3))
    return len(attempts)


@pytest.mark.parametrize("library", POSTS)
def test_failed_redirect_is_not_retried(
    client: Client, redirecting_port: int, library: str
) -> None:
    assert count_attempts(client, redirecting_port, lambda i: POSTS[library](i.url("/"))) == 1


@pytest.mark.parametrize("library", POSTS)
def test_refused_request_is_retried(client: Client, library: str) -> None:
    assert count_attempts(client, free_ports(1)[0], lambda i: POSTS[library](i.url("/"))) == 3


def test_failed_nested_call_is_not_retried(client: Client) -> None:
    def nested(_instance: Instance) -> None:
        with client.registry.resolver("s") as resolver:
            resolver.call(lambda i: POSTS["urllib"](i.url("/")), retry=RetryPolicy(attempts=1))

    assert count_attempts(client, free_ports(1)[0], nested) == 1


def test_rejection_inside_the_callback_is_not_retried(client: Client) -> None:
    def rejected(_instance: Instance) -> None:
        raise CircuitOpenError("open", retry_after_s=1.0)

    assert count_attempts(client, 1, rejected) == 1
