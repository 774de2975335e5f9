"""Drives a server stream. This is a separate module because the transport is compiled."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable


async def send_all(
    messages: AsyncIterator[bytes], send: Callable[[bytes], Awaitable[None]]
) -> None:
    """Sends each message in order, and always closes the iterator afterwards."""
    async with contextlib.AsyncExitStack() as stack:
        if hasattr(messages, "aclose"):
            stack.push_async_callback(messages.aclose)
        async for message in messages:
            await send(message)
            del message  # an idle stream must not retain it
