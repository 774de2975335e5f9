"""The web UI's views, with sample data and a location at which each of them shows it."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp

import kvstore
from kvstore.client import Client, config, gateway, mesh
from tests.support.ui.browser import Tab

STATIC: Final = Path(kvstore.__file__).parent / "extensions" / "ui" / "static"
KEY: Final = "/shop//color"
"""A key that a proxy would change in a path."""
POLICY: Final = """
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-admin}
spec: {action: DENY, rules: [{to: [{operation: {paths: [/admin]}}]}]}
"""


class Sample(NamedTuple):
    """A view's location, and a text that it shows only with the sample data."""

    path: str
    text: str


SAMPLES: Final = {
    "services": Sample("services", "payment"),
    "service": Sample("services/payment?instance=p1", "10.0.0.7:8080"),
    "mesh": Sample("mesh", "no-admin"),
    "gateway": Sample("gateway", "phone-app"),
    "keys": Sample("keys", "kvstore/"),
    "key": Sample(f"keys/{KEY}", "turquoise"),
    "config": Sample("config?prefix=/app/", "First version"),
    "usage": Sample("usage", "default"),
    "cluster": Sample("cluster", "n2"),
}
VIEWS: Final = (
    *re.findall(r"^  (\w+): \{.*module:", (STATIC / "views.js").read_text(), re.M),
    "key",
)
"""The views that the web UI declares, and the key panel. Each of them needs a sample."""


async def add_samples(client: Client, url: str) -> None:
    """Stores the sample data. `url` is that of a member's HTTP API."""
    client.put(KEY, "turquoise")
    client.call(mesh.apply({"policy.yaml": POLICY}))
    client.call(gateway.set_plan("gold", per_minute=1000))
    client.call(gateway.create_key("phone-app", "gold"))
    client.call(config.apply("/app/", {"retries": "3"}, message="First version"))
    instance = {"id": "p1", "address": "10.0.0.7:8080", "lasting": True}
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        await session.post(f"{url}/api/v1/services/payment/instances", json=instance)


async def until_state(tab: Tab, *states: str, timeout_s: float = 15.0) -> None:
    """Waits until the view is in one of the states."""
    state = "document.querySelector('main')?.dataset.state"
    await tab.until(f"{json.dumps(states)}.includes({state})", timeout_s)


async def until_text(tab: Tab, text: str, selector: str = "main") -> None:
    """Waits until an element contains a text."""
    element = f"document.querySelector({json.dumps(selector)})"
    await tab.until(f"{element}?.innerText.includes({json.dumps(text)})")


async def log_in(tab: Tab, user: str) -> None:
    """Fills in the login form. The password is the user's name."""
    await tab.until("document.activeElement?.name == 'user'")
    await tab.type(user)
    await tab.press("Tab")
    await tab.type(user)
    await tab.press("Enter")
