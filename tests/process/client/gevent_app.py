"""A WSGI application that uses the blocking client, for a gunicorn gevent worker."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Any

import gevent

from kvstore.client import Client
from kvstore.client.registry import Registration  # noqa: F401 - with --preload, before the patch


def application(environ: Any, start_response: Callable[..., Any]) -> list[bytes]:
    greenlets = int(environ["QUERY_STRING"])
    assert greenlets > gevent.get_hub().threadpool.maxsize, "too few to exhaust the native threads"
    with (
        Client(os.environ["ENDPOINT"], timeout=30) as client,
        client.registry.register("payment", port=8080),
        client.registry.resolver("payment") as resolver,
    ):
        port = resolver.wait_ready(30).pick().port
        client.put("counter", "0")

        def increment() -> None:
            with client.lock("lock"):
                client.put("counter", str(int(client.get("counter").value) + 1))

        gevent.joinall([gevent.spawn(increment) for _ in range(greenlets)], raise_error=True)
        result = {"port": port, "counter": int(client.get("counter").value)}
    start_response("200 OK", [])
    return [json.dumps(result).encode()]
