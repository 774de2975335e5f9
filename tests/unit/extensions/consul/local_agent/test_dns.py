"""Tests the responses that the agent's DNS listener builds and addresses itself."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import dns.asyncquery
import dns.edns
import dns.message
import dns.rcode

from kvstore.extensions.consul.local_agent.dns import DnsForwarder
from kvstore.server.binding import bind_dns
from kvstore.server.urls import ListenUrl
from tests.support.event_loops import on_loop


@on_loop
async def test_a_failure_comes_from_the_queried_address_and_echoes_no_option() -> None:
    sockets = bind_dns([ListenUrl("0.0.0.0:0", "0.0.0.0", 0)])
    port = sockets.udp[0].getsockname()[1]
    serving = asyncio.create_task(DnsForwarder([]).serve(sockets))
    options = [dns.edns.GenericOption(65001, b"unknown")]
    query = dns.message.make_query("app.service.consul", "A", use_edns=0, options=options)
    try:
        # The client accepts responses only from that address.
        response = await dns.asyncquery.udp(query, "127.0.0.77", 5, port)
    finally:
        serving.cancel()
        with suppress(asyncio.CancelledError):
            await serving
    assert (response.rcode(), response.question) == (dns.rcode.SERVFAIL, query.question)
    assert (response.edns, response.options) == (0, ())
    assert sockets.udp[0].fileno() == -1
