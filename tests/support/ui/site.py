"""In-process members that serve the web UI and its API.

async with site(tmp_path) as cluster:
    response = await cluster.get("/api/v1/overview")
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvstore.api.context import ExtensionContext
from kvstore.extensions.ui.mount import WebUiMount
from kvstore.frontends.http.app import make_app
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.health import HealthChecks
from tests.support.in_process.apis import member_of
from tests.support.in_process.frontends import Frontends, http_frontends

__all__ = ("site",)


@asynccontextmanager
async def site(directory: Path, *names: str, **fields: Any) -> AsyncIterator[Frontends]:
    """Starts the members. `fields` are passed to `http_frontends`."""
    ui_frontends: list[WebUiMount] = []

    def make(context: ExtensionContext) -> Application:
        frontend = WebUiMount(context)
        ui_frontends.append(frontend)
        node = member_of(context)
        checks = HealthChecks(node, node.status.metrics, 1.0)
        return make_app(
            node,
            node.status.metrics,
            checks,
            policy=context.serve.origin_policy,
            requires_login=lambda: context.access.enabled,
            extra_routes=frontend.handlers,
            cache=context.registry.responses,
        )

    async with http_frontends(directory, make, *names, **fields) as cluster:
        cluster.stop = lambda: [frontend.stop() for frontend in ui_frontends]
        try:
            yield cluster
        finally:
            for frontend in ui_frontends:
                frontend.stop()
