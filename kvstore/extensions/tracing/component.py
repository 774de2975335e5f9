"""Connects tracing to a running member."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvstore.api.context import ExtensionContext
from kvstore.base.async_import import load
from kvstore.extensions.tracing.flags import TracingConfig
from kvstore.extensions.tracing.grpc_calls import trace_methods
from kvstore.extensions.tracing.requests import Sampler

_LOG = logging.getLogger(__name__)


@asynccontextmanager
async def tracing(config: TracingConfig, context: ExtensionContext) -> AsyncIterator[None]:
    """Traces the member's client requests while the context is active."""
    # The member is already running, so slow imports must not block its event loop.
    await load("kvstore.extensions.tracing.exporter", "kvstore.extensions.tracing.http_requests")
    from kvstore.extensions.tracing.exporter import Exporter
    from kvstore.extensions.tracing.http_requests import tracing_middleware

    member = context.member
    attributes = {
        "kvstore.member.name": member.name,
        "kvstore.member.id": f"{member.id:x}",
        "kvstore.cluster.id": f"{member.cluster_id:x}",
    }
    exporter = await asyncio.to_thread(Exporter, config, attributes, member.metrics)
    sampler = Sampler(config.rate_per_million, exporter)
    member.record_stages()
    trace_methods(context.serve.rpc_methods(), sampler)
    context.serve.middleware(tracing_middleware(sampler))
    _LOG.info(
        "distributed tracing enabled",
        extra={"address": config.address, "sampling_rate": config.rate_per_million},
    )
    try:
        yield
    finally:
        await asyncio.to_thread(exporter.close)
