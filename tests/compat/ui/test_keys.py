"""The key browser shows the version that was asked for, and loses no text without a question."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.store.statemachine import CommandKind
from tests.compat.ui.test_views import confirm_dialog, open_ui
from tests.support.event_loops import in_real_time
from tests.support.in_process.frontend_users import Users
from tests.support.time_limits import until_async
from tests.support.tools import require
from tests.support.ui.browser import Tab
from tests.support.ui.site import site
from tests.support.ui.views import log_in, until_state, until_text
from tests.unit.store.member.nodes import get, put

pytestmark = [pytest.mark.integration, pytest.mark.compat]

VALUE = "document.querySelector('.value')?.innerText"
VERSIONS = "document.querySelectorAll('.revisions li').length"
DRAFT = "document.querySelector('textarea')?.value"


@pytest.fixture(autouse=True)
def chromium() -> None:
    require("chromium")


def expect_statuses(tab: Tab, *statuses: int) -> None:
    """Accepts the browser's reports of responses with these statuses."""
    expected = [f"status of {each}" for each in statuses]
    tab.console_errors[:] = [
        error for error in tab.console_errors if not any(each in error for each in expected)
    ]


@in_real_time("drives a browser")
async def test_links_to_earlier_versions(tmp_path: Path) -> None:
    async with site(tmp_path) as frontends:
        node = (await frontends.world.leader()).member
        await put(node, b"other", b"another value")
        first = node.revision + 1
        for number in range(130):
            await put(node, b"a", b"version %d" % number)
        async with open_ui(frontends, f"keys/a?revision={first}") as tab:
            await tab.until(f"{VALUE} == 'version 0' && {VERSIONS} == 100")
            await tab.click(".earlier")
            await tab.until(f"{VERSIONS} == 130 && !document.querySelector('.earlier')")
            await tab.click(".tree a[href$=other]")
            await tab.until(f"{VALUE} == 'another value' && location.hash == '#/keys/other'")

            await tab.run("location.hash = '#/keys/a'")
            await tab.until(f"{VALUE} == 'version 129'")
            await tab.click("[aria-label=Delete]")
            await confirm_dialog(tab, "Delete a?")
            await tab.until("!document.querySelector('.key-panel, .tree a[href$=\"/a\"]')")
            await tab.run(f"location.hash = '#/keys/a?revision={first + 5}'")
            await tab.until(f"{VALUE} == 'version 5' && {VERSIONS} == 100")

            request = CompactionRequest(revision=first + 10, physical=True)
            await node.write_async(CommandKind.COMPACT, request.SerializeToString())
            for revision, text in ((first - 1, "compacted"), (9999, "future"), ("x", "Invalid")):
                await tab.run(f"location.hash = '#/keys/a?revision={revision}'")
                await until_text(tab, text, ".key-panel .verdict")
                assert await tab.run(VALUE) is None
            expect_statuses(tab, 400, 404, 410)


@pytest.mark.nightly
@in_real_time("drives a browser")
async def test_versions_of_a_large_value(tmp_path: Path) -> None:
    async with site(tmp_path) as frontends:
        node = (await frontends.world.leader()).member
        for word in (b"old ", b"new "):
            await put(node, b"a", word * 150_000)
        async with open_ui(frontends, "keys/a") as tab:
            await tab.click(".earlier")
            await tab.click(".revisions li:nth-child(2) a")
            await tab.until(f"{VALUE}?.startsWith('old old')")


IN_VIEW = """((el) => {
  const box = el?.getBoundingClientRect();
  return box && el.contains(document.elementFromPoint(box.x + 50, box.y + box.height / 2));
})"""


@pytest.mark.parametrize("width", [900, pytest.param(1280, marks=pytest.mark.nightly)])
@in_real_time("drives a browser")
async def test_key_far_down_in_a_folder(tmp_path: Path, width: int) -> None:
    async with site(tmp_path) as frontends:
        node = (await frontends.world.leader()).member
        keys = [b"/config", *(b"users/user-%04d" % number for number in range(1300))]
        for at in range(0, len(keys), 200):
            await asyncio.gather(*(put(node, key, key) for key in keys[at : at + 200]))
        async with open_ui(frontends, "keys/users/user-1200", width=width) as tab:
            await tab.until(f"{IN_VIEW}(document.querySelector('.tree [aria-current]'))")
            await tab.click(".tree a[href$='1199']")
            await tab.until(f"{VALUE} == 'users/user-1199'")
            assert await tab.run(f"{IN_VIEW}(document.querySelector('.value'))")

            await tab.press("Escape")
            await tab.type("users/user-123")
            names = "[...document.querySelectorAll('.tree .name')].map((each) => each.innerText)"
            await tab.until(f"{names}.length == 10")
            assert await tab.run(names) == [f"users/user-123{digit}" for digit in range(10)]
            await tab.run("document.activeElement.blur(), location.hash = '#/keys'")
            await tab.until("document.querySelector('input').value == ''")
            await tab.type("/config")
            await tab.until(f"{names}.join() == '/config'")


@in_real_time("drives a browser")
async def test_unsaved_text_is_kept_or_asked_about(tmp_path: Path) -> None:
    async def declined() -> None:
        await until_async(lambda: tab.questions, "a question")
        tab.questions.clear()

    async def lose_session() -> None:
        await tab.run("fetch('api/v1/logout', { method: 'POST' }).then(() => 1)")
        await until_text(tab, "Log in as alice to continue with your unsaved text.")
        assert "mine" not in await tab.text()

    async with site(tmp_path) as frontends:
        node = (await frontends.world.leader()).member
        await put(node, b"k/a", b"")
        await put(node, b"k/b", b"second")
        users = Users(frontends)
        await users.add("alice", b"k/")
        await users.enable()
        async with open_ui(frontends, "keys/k/a") as tab:
            await log_in(tab, "alice")
            await tab.click("[aria-label=Edit]")
            await tab.click("textarea")
            await tab.type("mine")
            for way_out in (".tree a[href$=b]", "nav a", ".close", ".key-panel [type=button]"):
                await tab.click(way_out)
                await declined()
                await tab.until(f"location.hash == '#/keys/k/a' && {DRAFT} == 'mine'")
            await tab.run("location.reload()")
            await declined()
            await lose_session()
            await log_in(tab, "root")
            await declined()
            await tab.run("document.forms[0].reset(), document.forms[0].user.focus()")
            await log_in(tab, "alice")
            await tab.until(f"{DRAFT} == 'mine'")
            tab.accepts_questions = True
            await tab.click(".tree a[href$=b]")
            await tab.until(f"{VALUE} == 'second'")
            await declined()  # It only clears the question that has been accepted.
            tab.accepts_questions = False

            await tab.click(".tools > button")
            await tab.until("document.activeElement?.name == 'key'")
            await tab.type("k/b")
            await tab.press("Tab")
            await tab.type("mine")
            await tab.mouse("mousePressed", 1, 300)
            await tab.mouse("mouseReleased", 1, 300)
            await declined()
            for _ in range(3):
                await tab.press("Escape")
                await declined()
            await lose_session()
            await log_in(tab, "alice")
            await tab.until(f"{DRAFT} == 'mine' && document.querySelector('dialog[open]')")
            await tab.click("dialog .main")
            await until_text(tab, "The key exists, so nothing was changed. Choose", "dialog")
            await tab.click("dialog input")
            await tab.type("2")
            await tab.press("Enter")
            await tab.until(f"{VALUE} == 'mine' && location.hash == '#/keys/k/b2'")
            await until_text(tab, "b2", ".tree")
            assert tab.questions == []
            assert (await get(node, b"k/b")).kvs[0].value == b"second"
            expect_statuses(tab, 401, 412)


@in_real_time("drives a browser")
async def test_logout_ends_the_session_of_another_window(tmp_path: Path) -> None:
    async with site(tmp_path) as frontends:
        await put((await frontends.world.leader()).member, b"a", b"private")
        await Users(frontends).enable()
        async with open_ui(frontends, "keys/a") as tab:
            await log_in(tab, "root")
            await tab.until(f"{VALUE} == 'private'")
            # The other window has a copy of the cookie, which the logout cannot delete.
            other = await tab.browser.open("about:blank")
            await other.call("Network.setCookies", **await tab.call("Network.getCookies"))
            await other.go(await tab.run("location.href"))
            await until_state(other, "current")

            await tab.call("Network.setBlockedURLs", urls=["*/logout"])
            await tab.click(".user")
            await tab.click("dialog .main")
            await until_text(tab, "Cannot reach the member.", "dialog")
            await tab.call("Network.setBlockedURLs", urls=[])
            await tab.click("dialog .main")
            for each in (tab, other):
                await until_text(each, "Log in to kvstore")
                assert "private" not in await each.text()
            expect_statuses(tab, 401)


SWITCH_USER = """(async (user) => {
  Object.defineProperty(document, "hidden", { value: true, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
  const headers = { "Content-Type": "application/json" };
  const post = (path, body) => fetch(path, { method: "POST", headers, body: JSON.stringify(body) });
  await post("api/v1/logout", {});
  await post("api/v1/login", { user, password: user });
  delete document.hidden;
  document.dispatchEvent(new Event("visibilitychange"));
})"""
"""A script that does what another tab of the same browser can do while this one is hidden."""


@pytest.mark.parametrize("typed", ["", "!"])
@in_real_time("drives a browser")
async def test_hidden_tab_does_not_show_its_editor_to_the_next_user(
    tmp_path: Path, typed: str
) -> None:
    async with site(tmp_path) as frontends:
        await put((await frontends.world.leader()).member, b"a", b"private")
        users = Users(frontends)
        await users.add("bob", b"b/")
        await users.enable()
        async with open_ui(frontends, "keys/a") as tab:
            await log_in(tab, "root")
            await tab.click("[aria-label=Edit]")
            await tab.click("textarea")
            await tab.type(typed)
            await tab.run(f"{SWITCH_USER}('bob')")
            await until_text(tab, "Log in as root" if typed else "Permission denied")
            await tab.until(f"!{DRAFT}")
            if typed:
                await log_in(tab, "root")
                await tab.until(f"{DRAFT} == 'private!'")
            expect_statuses(tab, 401, 403)


@in_real_time("drives a browser")
async def test_link_with_needless_escapes_follows_its_key(tmp_path: Path) -> None:
    async with site(tmp_path) as frontends:
        node = (await frontends.world.leader()).member
        await put(node, b"~a/100%", b"old")
        async with open_ui(frontends, "keys/%7e%61/100%") as tab:
            await tab.until(f"{VALUE} == 'old'")
            await put(node, b"~a/100%", b"new")
            await tab.until(f"{VALUE} == 'new' && document.querySelector('.tree [aria-current]')")


SLOW = """const { fetch, setTimeout } = window;
let isSlow = false;
window.setTimeout = (callback, ms) => setTimeout(callback, isSlow && ms === 10_000 ? 50 : ms);
window.fetch = async (url, init) => {
  isSlow = String(url).includes("history");
  if (isSlow) await new Promise((done) => setTimeout(done, 100));
  isSlow = false;
  return fetch(url, init);
};"""
"""A script with which reading a key takes longer than the first timeout."""


@pytest.mark.nightly
@in_real_time("drives a browser")
async def test_read_that_outlasts_its_timeout_gets_a_longer_one(tmp_path: Path) -> None:
    async with site(tmp_path) as frontends:
        await put((await frontends.world.leader()).member, b"a", b"slow")
        async with open_ui(frontends, "keys") as tab:
            await until_state(tab, "current")
            await tab.run(f"{{ {SLOW} }} location.hash = '#/keys/a'")
            await tab.until(f"{VALUE} == 'slow'")
