"""Takes every view of the web UI through outages, proxies, few permissions and a narrow window.

The members are processes. For an outage, each view has a tab of its own, so that one serves all.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from kvstore.client import Client, users
from tests.support.event_loops import in_real_time
from tests.support.servers import STABLE_LEADER, Cluster, Server, make_cluster
from tests.support.sizes import nightly
from tests.support.tools import require
from tests.support.ui.browser import Tab, browser
from tests.support.ui.proxy import reverse_proxy
from tests.support.ui.views import (
    KEY,
    SAMPLES,
    VIEWS,
    add_samples,
    log_in,
    until_state,
    until_text,
)

LIMIT_S: Final = 600
pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(LIMIT_S + 60)]

ALL: Final = pytest.param(VIEWS, marks=pytest.mark.nightly, id="all")
QUICK: Final = pytest.param(("key",), id="key")

type Tabs = dict[str, Tab]


def url_of(member: Server) -> str:
    return f"http://{member.endpoint}"


@asynccontextmanager
async def sample_cluster(directory: Path, views: Sequence[str]) -> AsyncIterator[Cluster]:
    """Starts three members, or one for a single view."""
    require("chromium")
    flags = ("--bcrypt-cost=4", *STABLE_LEADER)
    with make_cluster(directory, size=3 if len(views) > 1 else 1, extra=flags) as cluster:
        with Client(cluster.endpoints, timeout=60) as client:
            await add_samples(client, url_of(cluster.servers[0]))
        yield cluster


@asynccontextmanager
async def open_views(url: str, views: Sequence[str], **size: int) -> AsyncIterator[Tabs]:
    """Opens the views, and asserts on exit that no script has failed."""
    async with browser() as chromium:
        tabs = {
            name: await chromium.open(f"{url}/#/{SAMPLES[name].path}", dark=False, **size)
            for name in views
        }
        yield tabs
        errors = [each for tab in tabs.values() for each in tab.console_errors]
        assert [each for each in errors if not each.startswith("Failed to load resource")] == []


def enable_authentication(cluster: Cluster) -> None:
    """Adds the users root and guest, each with a password and a role of the same name."""
    with Client(cluster.endpoints, timeout=60) as client:
        for name in ("root", "guest"):
            client.call(users.user_add(name, name))
            client.call(users.role_add(name))
            client.call(users.user_grant_role(name, name))
        client.call(users.auth_enable())


async def until_current(tabs: Tabs) -> None:
    for name, tab in tabs.items():
        await until_state(tab, "current")
        await until_text(tab, SAMPLES[name].text)
        await tab.until("!document.querySelector('.stale-banner, .error-box')")


async def until_stale(tabs: Tabs, reason: str) -> None:
    for name, tab in tabs.items():
        await until_state(tab, "stale")
        await until_text(tab, reason, ".stale-banner")
        await until_text(tab, "Not updated since", ".stale-banner")
        assert SAMPLES[name].text in await tab.text()
        await tab.until("!document.querySelector('.state.well')")


async def reopen(tabs: Tabs) -> None:
    """Leaves each view and returns to it, so that it must load again."""
    for name, tab in tabs.items():
        await tab.run("location.hash = '#/services/other'")
        await tab.until("document.title.startsWith('other')")
        await tab.run(f"location.hash = '#/{SAMPLES[name].path}'")
        await tab.until("!document.title.startsWith('other')")


async def save_with_suffix(tab: Tab, suffix: str) -> None:
    """Appends a text to the value of the open key, and confirms the change."""
    await tab.click("[aria-label=Edit]")
    await tab.click("textarea")
    await tab.type(suffix)
    await tab.click("form .main")
    await tab.click("dialog .main")


async def until_preloaded(tabs: Tabs) -> None:
    for tab in tabs.values():
        main = "document.querySelector('script[type=module]').src"
        await tab.run(
            f"import(new URL('views.js', {main})).then((it) => it.preload()).then(() => 1)"
        )


@pytest.mark.parametrize("views", [QUICK, ALL])
@in_real_time("drives a browser", LIMIT_S)
async def test_killed_member(tmp_path: Path, views: Sequence[str]) -> None:
    async with sample_cluster(tmp_path, views) as cluster:
        member = cluster.servers[0]
        async with open_views(url_of(member), views) as tabs:
            await until_current(tabs)
            await until_preloaded(tabs)
            member.kill()
            await until_stale(tabs, "Connection lost")
            await reopen(tabs)
            for tab in tabs.values():
                await until_state(tab, "failed")
                await until_text(tab, "Cannot reach the member.", ".error-box")
            await asyncio.to_thread(member.start)
            await until_current(tabs)


@pytest.mark.parametrize("views", [ALL])
@in_real_time("drives a browser", LIMIT_S)
async def test_hung_member(tmp_path: Path, views: Sequence[str]) -> None:
    async with sample_cluster(tmp_path, views) as cluster:
        member, other, _ = cluster.servers
        async with (
            open_views(url_of(member), views) as tabs,
            open_views(url_of(other), ["cluster"]) as observer,
        ):
            await until_current(tabs)
            await until_preloaded(tabs)
            member.signal(signal.SIGSTOP)
            await until_stale(tabs, "Connection lost. The member has not responded")
            await until_text(observer["cluster"], "n1 is unreachable", "h1")
            await reopen(tabs)
            for tab in tabs.values():
                await until_state(tab, "failed", timeout_s=90)  # Timeouts have doubled meanwhile.
                await until_text(tab, "The member has not responded", ".error-box")
            member.signal(signal.SIGCONT)
            await until_current(tabs)
            with Client(cluster.endpoints, timeout=60) as client:
                client.put(KEY, "crimson")
            await until_text(tabs["key"], "crimson", ".value")


@pytest.mark.parametrize("views", [ALL])
@in_real_time("drives a browser", LIMIT_S)
async def test_lost_quorum(tmp_path: Path, views: Sequence[str]) -> None:
    async with sample_cluster(tmp_path, views) as cluster:
        member, *others = cluster.servers
        async with open_views(url_of(member), views) as tabs:
            await until_current(tabs)
            await until_preloaded(tabs)
            for each in others:
                each.kill()
            await until_text(tabs["cluster"], "No leader", "h1")
            of_data = {name: tab for name, tab in tabs.items() if name != "cluster"}
            await until_stale(of_data, "no leader")

            editor = tabs["key"]
            await save_with_suffix(editor, "!")
            await until_text(editor, "Saving…", "dialog")
            await editor.until("document.querySelector('dialog [role=alert]')")
            assert await editor.run("document.querySelector('textarea').value") == "turquoise!"

            editor.accepts_questions = True
            await reopen(of_data)
            await until_state(editor, "failed", timeout_s=30)
            for tab in of_data.values():
                await until_state(tab, "stale", "failed", timeout_s=90)
                assert "may have been applied" not in await tab.text()
            for each in others:
                each.start(wait=False)
            await until_current(tabs)


@pytest.mark.parametrize(
    ("path", "views"), [("/tools/kv", ("key",)), nightly("", VIEWS), nightly("/tools/kv", VIEWS)]
)
@in_real_time("drives a browser", LIMIT_S)
async def test_reverse_proxy(tmp_path: Path, path: str, views: Sequence[str]) -> None:
    async with sample_cluster(tmp_path, views) as cluster:
        member = cluster.servers[0]
        enable_authentication(cluster)
        with reverse_proxy(tmp_path, url_of(member), path) as url:
            async with open_views(f"{url}/ui", ["key"]) as tabs:  # /ui redirects to the index.
                tab = tabs["key"]
                await log_in(tab, "root")
                await save_with_suffix(tab, "!")
                await until_text(tab, "turquoise!", ".value")
                with Client(cluster.endpoints, user="root", password="root", timeout=60) as root:
                    assert (stored := root.get(KEY)) is not None
                    assert stored.value == b"turquoise!"
                    root.put(KEY, "turquoise, as an event")
                await until_text(tab, "as an event", ".value")
                for name in views:
                    await reopen({name: tab})
                    await until_current({name: tab})
                member.kill()
                await until_stale({views[-1]: tab}, "the proxy responds with status 502")
                for name in views:
                    await reopen({name: tab})
                    await until_text(tab, "the proxy responds with status 502", ".error-box")
                assert all(each.startswith((url, "about:")) for each in tab.requested_urls)


HIDDEN: Final = {
    "services": ("current", "No services that you may read"),
    "service": ("denied", "Permission denied"),
    "mesh": ("current", "No policies that you may read"),
    "gateway": ("denied", "Permission denied"),
    "keys": ("current", "No keys that you may read"),
    "key": ("denied", "Permission denied"),
    "config": ("denied", "Permission denied"),
    "usage": ("current", "guest"),
    "cluster": ("current", "n2"),
}
"""The state and a text of each view for a user without permissions."""
GRANTS: Final = (
    (KEY, False, ("key",)),
    ("/kvstore/mesh/", True, ("mesh", "keys")),
    ("/kvstore/services/default/payment/", True, ("services", "service")),
    ("/kvstore/gateway/", True, ("gateway",)),
    ("/app/", True, ("config",)),
)
"""A key, whether it is a prefix, and the views that a read permission on it opens."""


@pytest.mark.parametrize("views", [ALL])
@in_real_time("drives a browser", LIMIT_S)
async def test_user_with_few_permissions(tmp_path: Path, views: Sequence[str]) -> None:
    async def until_hidden() -> None:
        for name, tab in tabs.items():
            state, text = HIDDEN[name]
            await until_state(tab, state)
            await until_text(tab, text)
            await tab.until("!document.querySelector('.stale-banner')")
            assert name == "cluster" or SAMPLES[name].text not in await tab.run(WITHOUT_ERRORS)

    async with sample_cluster(tmp_path, views) as cluster:
        enable_authentication(cluster)
        with Client(cluster.endpoints, user="root", password="root", timeout=60) as root:
            async with open_views(url_of(cluster.servers[0]), views) as tabs:
                for tab in tabs.values():
                    await log_in(tab, "guest")
                await until_hidden()
                for key, prefix, opened in GRANTS:
                    root.call(users.role_grant_permission("guest", key, read=True, prefix=prefix))
                    await until_current({name: tabs[name] for name in opened})
                root.call(users.user_revoke_role("guest", "guest"))
                await until_hidden()


WITHOUT_ERRORS: Final = """[...document.querySelectorAll('.error-box')].reduce(
  (text, box) => text.replace(box.innerText, ''), document.querySelector('main').innerText)"""
IS_VISIBLE: Final = """(selector) => [...document.querySelectorAll(selector)].every((el) => {
  const { x, y, width, height } = el.getBoundingClientRect();
  return el.scrollWidth <= el.clientWidth &&
    el.contains(document.elementFromPoint(x + width / 2, y + height / 2));
})"""


@pytest.mark.parametrize(
    ("width", "views"), [(320, ("key",)), nightly(320, VIEWS), nightly(800, VIEWS)]
)
@in_real_time("drives a browser", LIMIT_S)
async def test_narrow_window(tmp_path: Path, width: int, views: Sequence[str]) -> None:
    async with (
        sample_cluster(tmp_path, views) as cluster,
        open_views(url_of(cluster.servers[0]), ["key"], width=width, height=640) as tabs,
    ):
        enable_authentication(cluster)  # The header is widest with a user.
        tab = tabs["key"]
        await log_in(tab, "root")
        await until_current(tabs)
        for name in views:
            await reopen({name: tab})
            await until_current({name: tab})
            assert await tab.run("document.documentElement.scrollWidth") <= width, name
            assert await tab.run(f"({IS_VISIBLE})('.top a, .top button, .chosen h2, .value')"), name
