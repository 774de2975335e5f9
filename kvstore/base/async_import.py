"""Imports large libraries in a thread, because an import can block the event loop for 100 ms."""

from __future__ import annotations

import asyncio
import importlib

_loaded: set[str] = set()


async def load(*modules: str) -> None:
    """Imports `modules` in a thread, so that a later `import` statement returns immediately.

    Call this even if a module may already be loaded: an `import` statement blocks while another
    thread is importing the module.
    """
    for module in modules:
        if module not in _loaded:
            await asyncio.to_thread(importlib.import_module, module)
            _loaded.add(module)
