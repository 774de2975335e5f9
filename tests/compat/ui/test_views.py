"""Tests of the web UI in Debian's Chromium, served by in-process members."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore import __version__
from kvstore.base.timestamps import format_time
from kvstore.client import config
from kvstore.errors import DISK_SPACE_LOW
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.peer_methods import STATS_METHOD
from kvstore.frontends.grpc.in_process import CallerInfo
from kvstore.model.instances import Status
from kvstore.pb.rpc_pb2 import CompactionRequest, LeaseGrantRequest, PutRequest
from kvstore.registry.usage.quotas import Subject, SubjectKind, set_quotas
from kvstore.store.member.users import MEMBER
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import in_real_time
from tests.support.in_process.frontend_users import Users
from tests.support.in_process.frontends import Frontends
from tests.support.mesh.gateway_api import gateway, route
from tests.support.time_limits import until_async, within_s
from tests.support.tools import require
from tests.support.ui.browser import Tab, browser
from tests.support.ui.shop import open_shop, wall_clock
from tests.support.ui.site import site
from tests.support.ui.views import POLICY, SAMPLES, VIEWS, until_state, until_text
from tests.unit.registry.cluster import payment, register
from tests.unit.store.member.nodes import get, put

pytestmark = [pytest.mark.integration, pytest.mark.compat]

MARKUP = "<img src=x onerror=alert(1)> & <b>بطيء</b> 太慢 🐌"
"""User input that must be rendered as text."""


@asynccontextmanager
async def open_ui(
    frontends: Frontends, path: str = "", **options: int | bool
) -> AsyncIterator[Tab]:
    """Opens the web UI, and asserts on exit that it had no errors and made no external requests."""
    url = next(iter(frontends.urls.values()))
    async with browser() as chromium:
        tab = await chromium.open(f"{url}/#/{path}", **options)  # type: ignore[arg-type]
        yield tab
        assert tab.console_errors == []
        assert [each for each in tab.requested_urls if not each.startswith((url, "about:"))] == []


@in_real_time("drives a browser")
async def test_live_updates_and_markup_escaping(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends, open_ui(frontends) as tab:
        await tab.until("document.querySelector('h1')?.innerText == 'No services yet'")
        registry = await frontends.world.leader()
        unhealthy, healthy = payment(1, ttl_s=60, version=MARKUP), payment(2, ttl_s=60)
        await register(registry.member, payment(3, ttl_s=60, service="audit"), unhealthy, healthy)
        await tab.until("document.querySelector('h1').innerText == 'All 2 services are healthy'")
        output = {"name": "ready", "output": MARKUP, "checked_at": "2026-01-01T12:00:00Z"}
        await registry.service.check_result(unhealthy.name, Status.DOWN, output, MARKUP)
        await tab.until("document.querySelector('h1').innerText == 'payment is impaired'")
        assert await tab.run("document.querySelector('li b').innerText") == "payment"

        await tab.type("pay")
        assert await tab.run("document.activeElement.value") == "pay"
        await tab.press("ArrowDown")
        await tab.press("Enter")
        await tab.until("document.querySelector('.instance')")
        await tab.click(".instance")
        await tab.until("document.querySelector('.check pre')")
        assert await tab.run("document.querySelector('.check pre').innerText") == MARKUP
        assert await tab.run("location.hash") == "#/services/payment?instance=payment-1"
        assert await tab.run("document.querySelectorAll('main img, main pre b').length") == 0


@pytest.mark.nightly
@in_real_time("drives a browser")
async def test_status_of_routes_is_shown_and_refreshed(tmp_path: Path) -> None:
    require("chromium")

    async def store(kind: str, manifest: dict[str, Any]) -> None:
        key = f"/kvstore/mesh/{kind}/shop/{manifest['metadata']['name']}"
        await put(
            (await frontends.world.leader()).member, key.encode(), json.dumps(manifest).encode()
        )

    async with site(tmp_path) as frontends:
        backend = {"name": "a", "kind": MARKUP}
        await store("httproute", route("shop", {"backendRefs": [backend]}))
        async with open_ui(frontends, "mesh?policy=HTTPRoute+shop/shop") as tab:
            badge = "document.querySelector('summary .badge')?.innerText"
            await tab.until(f"{badge} == 'Accepted=False (NoMatchingParent)'")
            assert MARKUP in await tab.run("document.querySelector('.conditions').innerText")
            await store("kubernetesgateway", gateway())
            await tab.until(f"{badge} == 'ResolvedRefs=False (InvalidKind)'", 30)
            assert "Programmed=False (Pending), 1 route" in await tab.text()


@pytest.mark.nightly
@in_real_time("drives a browser", limit_s=120)
async def test_usage_of_many_namespaces_starts_with_the_fullest(tmp_path: Path) -> None:
    require("chromium")
    names = "[...document.querySelectorAll('tbody bdi')].map((each) => each.innerText)"
    async with site(tmp_path) as frontends:
        registry = await frontends.world.leader()
        node = registry.member
        await asyncio.gather(*(registry.service.create_namespace(f"n-{at}") for at in range(1000)))
        for number in range(9):
            await put(node, b"/namespaces/n-999/%d" % number, b"value")
        await put(node, b"/namespaces/n-500/large", bytes(50_000))
        await Users(frontends).add(MARKUP)
        quotas = [
            (Subject(SubjectKind.NAMESPACE, b"n-999"), [10**6, 10, None, None, None, None]),
            (Subject(SubjectKind.USER, MARKUP.encode()), [None, None, None, 5, 5000, 100]),
        ]
        await set_quotas(node, quotas, None)
        async with open_ui(frontends, "usage") as tab:
            await tab.until("document.querySelector('h1')?.innerText == '1 quota is nearly full'")
            shown = await tab.run(names)
            assert (shown[:2], len(shown)) == (["n-999", MARKUP], 100)
            assert await tab.run("document.querySelectorAll('main img').length") == 0
            assert await tab.run("document.querySelector('tr.warning .share').innerText") == "90%"
            await tab.click("thead th:nth-child(3) button")
            await tab.until(f"{names}[0] == 'n-500'")
            await tab.type("n-777")
            await tab.until(f"{names}.join() == 'n-777'")
            assert sum(each.endswith("/api/v1/usage") for each in tab.requested_urls) <= 2


async def apply_config(frontends: Frontends, prefix: str, values: Any, message: str) -> None:
    operation = config.apply(prefix, values, message=message)
    calls = next(iter(frontends.apis.values())).context.serve.rpc_client()
    await calls.call(operation.method.path, operation.request, CallerInfo({}, "test", None))


@in_real_time("drives a browser")
async def test_config_history_shows_differences(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends:
        values = {f"key-{at:03}": "1" for at in range(150)}
        await apply_config(frontends, "/shop/", values | {MARKUP: "a\nold"}, "First")
        await apply_config(frontends, "/shop/", {MARKUP: f"a\n{MARKUP}"}, MARKUP)
        async with open_ui(frontends, "config") as tab:
            await tab.until("document.querySelector('h1')?.innerText == '1 prefix has a history'")
            await tab.click("tbody a")
            await tab.until("document.querySelector('.difference')")
            shown = await tab.run("document.querySelector('.difference').innerText")
            assert shown.splitlines() == ["  a", "− old", f"+ {MARKUP}"]
            assert await tab.run("document.querySelectorAll('main img').length") == 0
            await tab.click("tbody tr:last-child a")
            await tab.until("document.querySelectorAll('.difference').length == 100")
            await tab.click(".changed-keys p:last-child a")
            await tab.until("document.querySelectorAll('.difference').length == 51")
            await tab.run("location.hash = '#/config?prefix=/shop/&version=7'")
            await tab.until("document.querySelector('.remark')?.innerText.includes('Version 7')")
            assert await tab.run("document.querySelectorAll('.difference').length") == 0


@in_real_time("drives a browser")
async def test_invalid_policy_is_reported(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends:
        policy = json.dumps(yaml.safe_load(POLICY.replace("DENY", "DENI"))).encode()
        node = (await frontends.world.leader()).member
        await put(node, b"/kvstore/mesh/authorizationpolicy/default/no-admin", policy)
        async with open_ui(frontends, "mesh") as tab:
            await until_text(tab, "1 policy is invalid", ".headline.critical")
            await until_text(tab, "AuthorizationPolicy default/no-admin is invalid", ".invalid")
            assert "No policies" not in await tab.text()


@in_real_time("drives a browser")
async def test_restored_instance_that_is_down(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends:
        registry = await frontends.world.leader()
        await register(registry.member, instance := payment(1, ttl_s=600))
        output = {"name": "ready", "output": "", "checked_at": "2026-01-01T12:00:00Z"}
        await registry.service.check_result(instance.name, Status.DOWN, output, "failed")
        await registry.service.override(instance.name, Status.DRAINING)
        async with open_ui(frontends, "services/payment?instance=payment-1") as tab:
            await tab.click(".actions .main")
            await until_text(tab, "payment-1 is restored, but is still down", ".notices")
            await until_text(tab, ": restored", ".verdict small")
            await until_text(tab, "restored", ".changes b")
            await tab.press("ArrowLeft")  # The timeline has never had the focus.
            await tab.press("ArrowLeft")
            await until_text(tab, "Not routable at", ".verdict")
            await until_text(tab, "at least every 600 s", ".facts")
            await tab.run("location.hash = '#/services/payment?at=2020-01-01T00:00:00Z'")
            await until_text(tab, "this time cannot be shown")


@in_real_time("drives a browser")
async def test_past_of_an_instance_that_is_older_than_the_history(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends:
        registry = await frontends.world.leader()
        node = registry.member
        await register(node, instance := payment(1, ttl_s=600))
        cut, trimmed_ms = node.revision.to_bytes(8) + bytes(8), node.wall_ms()
        await asyncio.sleep(0.02)
        await register(node, payment(2, ttl_s=600))
        retained_ms = node.wall_ms()
        await asyncio.sleep(0.02)
        await registry.service.override(instance.name, Status.DRAINING)
        await node.write_async(CommandKind.TRIM_JOURNAL, cut)
        request = CompactionRequest(revision=node.revision, physical=True)
        await node.write_async(CommandKind.COMPACT, request.SerializeToString())
        path = "services/payment?instance=payment-1&at="
        async with open_ui(frontends, path + format_time(retained_ms)) as tab:
            await until_text(tab, "1 of 2 instances was routable, and 1 is unknown", ".title")
            await until_text(tab, "is no longer retained", ".verdict")
            await tab.run(f"location.hash = '#/{path}{format_time(trimmed_ms)}'")
            await until_text(tab, "this time cannot be shown")


@in_real_time("drives a browser")
async def test_connected_member_that_is_not_healthy(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path, "a", "b", "c") as frontends, open_ui(frontends, "cluster") as tab:
        await until_text(tab, "All 3 members are healthy", ".headline.well")
        member = frontends.world.registries["b"].member
        healthy = await member.peer_rpc.call(member.member_id, STATS_METHOD, None)

        async def hang(_request: object) -> None:
            await asyncio.sleep(2 * limits.STATS_TIMEOUT_S)

        async def lack_space(_request: object) -> dict[str, Any]:
            return {**healthy, "problems": [DISK_SPACE_LOW.message]}

        member.cluster.register_rpc(STATS_METHOD, hang)
        await until_text(tab, "b is not responding", ".headline.warning")
        await until_text(tab, "one more failure would lose quorum", ".headline")
        member.cluster.register_rpc(STATS_METHOD, lack_space)
        await until_text(tab, "b has a problem", ".headline.warning")


SEEN = """new MutationObserver(() => {
  if (!window.seenAt && document.querySelector('li a.row')) window.seenAt = performance.now();
}).observe(document, {childList: true, subtree: true});"""


@pytest.mark.nightly
@pytest.mark.parametrize("services", [0, 3, 2000])
@in_real_time("drives a browser", limit_s=300)
async def test_every_view_with_few_and_many_services(tmp_path: Path, services: int) -> None:
    """Checks for errors and overflow at desktop and phone sizes, in light and dark mode."""
    require("chromium")
    paths = {name: sample.path for name, sample in SAMPLES.items()}
    paths |= {"service": "services/s-0", "key": "keys/greeting"}
    async with site(tmp_path) as frontends:
        registry = await frontends.world.leader()
        node, service = registry.member, registry.service
        await put(node, b"greeting", MARKUP.encode())
        expected = [
            payment(number, ttl_s=3600, service=f"s-{at}", zone=MARKUP)
            for at in range(services)
            for number in range(10)
        ]
        for at in range(0, len(expected), 500):
            await register(node, *expected[at : at + 500])
        async with open_ui(frontends) as tab:
            await tab.call("Page.addScriptToEvaluateOnNewDocument", source=SEEN)
            for width, height, dark in ((1280, 800, False), (390, 780, True)):
                await tab.set_viewport(width=width, height=height, dark=dark)
                for view in VIEWS:
                    await tab.run(f"location.hash = '#/{paths[view]}'")
                    await tab.run("new Promise((done) => requestAnimationFrame(done))")
                    await until_state(tab, "current")
                    assert await tab.run("document.documentElement.scrollWidth") <= width, view
                    assert await tab.run("document.querySelectorAll('main img').length") == 0
            if not services:
                assert all("status of 404" in each for each in tab.console_errors)
                tab.console_errors.clear()
                return
            await tab.run("location.hash = '#/services'")
            await tab.until("document.querySelector('li a.row')")
            assert await tab.run("document.querySelectorAll('li').length") < 60
            firsts = []
            for _ in range(5):
                await tab.run("window.isFormerPage = true")
                await tab.call("Page.reload", ignoreCache=True)
                firsts.append(await tab.until("!window.isFormerPage && window.seenAt"))
            changes = []
            for at in range(5):
                before = time.time() * 1000
                unhealthy = payment(0, service="s-1").name
                await service.override(unhealthy, Status.DRAINING if at % 2 == 0 else None)
                expected = "9 of 10" if at % 2 == 0 else "10 instances"
                shown = "document.querySelector('a[href$=\"services/s-1\"] .amount').innerText"
                changes.append(await tab.until(f"{shown} == '{expected}' && Date.now()") - before)
            print(f"first render: {min(firsts):.0f} ms, update: {min(changes):.0f} ms")
            assert min(firsts) < within_s(0.3) * 1000
            assert min(changes) < within_s(0.2) * 1000


async def confirm_dialog(tab: Tab, title: str, text: str = "") -> None:
    """Waits for a dialog, optionally types text into it, and confirms it."""
    await tab.until(f"document.querySelector('dialog h2')?.innerText == '{title}'")
    if text:
        await tab.type(text)
    await tab.click("dialog footer button:last-child")
    await tab.until("!document.querySelector('dialog')")


@pytest.mark.nightly
@in_real_time("drives a browser")
async def test_view_history_and_take_instance_out_of_service(tmp_path: Path) -> None:
    require("chromium")
    with wall_clock() as clock:
        async with site(tmp_path) as frontends:
            registry = await frontends.world.leader()
            await open_shop(registry, clock)
            async with open_ui(frontends, "services/payment") as tab:
                await tab.until("document.querySelector('.strip path')")
                heading = "document.querySelector('.title p')?.innerText"
                assert await tab.run(heading) == "8 of 10 instances are routable"
                x, y, width = await tab.run(
                    "(({x, y, width}) => [x, y, width])"
                    "(document.querySelector('.strip').getBoundingClientRect())"
                )
                # Three instances were down 27 minutes ago, in a 60-minute timeline.
                await tab.mouse("mousePressed", x + width * 0.9, y + 20)
                await tab.mouse("mouseMoved", x + width * 33 / 60, y + 20)
                await tab.until(f"{heading}?.includes('7 of 10 instances were routable')")
                await tab.mouse("mouseReleased", x + width * 33 / 60, y + 20)
                reasons = "[...document.querySelectorAll('.out .why')].map(each => each.innerText)"
                assert await tab.run(reasons) == ["check ready failed: HTTP 503"] * 3
                # The URL reproduces the same view.
                link = await tab.run("location.href")
                assert "at=" in link
                await tab.go("about:blank")
                await tab.go(link)
                await tab.until(f"{heading}?.includes('7 of 10 instances were routable')")
                await tab.run("document.querySelector('.strip').focus()")
                await tab.press("ArrowRight")
                await tab.until(f"{heading}?.includes('8 of 10')")
                await tab.press("End")
                await tab.until(f"{heading} == '8 of 10 instances are routable'")

                await tab.click("a[href$='instance=payment-1']")
                await tab.click(".actions button")
                tab.requested_urls.clear()
                await confirm_dialog(tab, "Drain payment-1?", "new disk")
                await tab.until(f"{heading} == '7 of 10 instances are routable'")
                await tab.until("document.body.innerText.includes('drained')")
                # The update must not reload the full hour of history.
                assert [
                    each for each in tab.requested_urls if "/history?" in each and "at=" in each
                ] == []
                await tab.click(".actions .main")
                await tab.until(f"{heading} == '8 of 10 instances are routable'")


@pytest.mark.nightly
@in_real_time("drives a browser")
async def test_writing_keys_requires_confirmation_and_permission(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends:
        node = (await frontends.world.leader()).member
        for key in (b"config/a", b"config/b?#%/c", b"config/\xff\xfe"):
            await put(node, key, b'{"big": 12345678901234567890}')
        users = Users(frontends)
        await users.add("alice", b"config/")
        await users.enable()
        async with open_ui(frontends, "keys/config/b%3F%23%25/c") as tab:
            await tab.until("document.activeElement?.name == 'user'")
            await tab.type("alice")
            await tab.press("Tab")
            await tab.type("wrong")
            await tab.press("Enter")
            await tab.until("document.querySelector('.login-error').innerText")
            tab.console_errors.clear()  # caused by the 401 response
            await tab.run("document.querySelector('input[name=password]').select()")
            await tab.type("alice")
            await tab.press("Enter")
            value = "document.querySelector('.value')?.innerText"
            await tab.until(f"{value} == '{{\\n  \"big\": 12345678901234567890\\n}}'")

            await tab.click("[aria-label=Edit]")
            await tab.until("document.querySelector('textarea')")
            await tab.run("document.querySelector('textarea').select()")
            await tab.type("green")
            await tab.click("form .main")
            await confirm_dialog(tab, "Save config/b?#%/c?")
            await tab.until(f"{value} == 'green'")
            assert (await get(node, b"config/b?#%/c")).kvs[0].value == b"green"
            changed = PutRequest(key=b"config/b?#%/c", value=b"blue").SerializeToString()
            await node.write_async(CommandKind.PUT, changed, MEMBER)
            await tab.until(f"{value} == 'blue'")
            await tab.click(".revisions li:last-child a")
            await tab.until(f"{value}.includes('big')")
            await tab.click(".remark .link")
            await tab.click("[aria-label=Delete]")
            await confirm_dialog(tab, "Delete config/b?#%/c?")
            await tab.until("!document.querySelector('.key-panel')")
            assert not (await get(node, b"config/b?#%/c")).kvs
            tab.console_errors.clear()  # caused by the 404 response

            await tab.click("a[href*='%FF']")
            await tab.until(f"{value}?.includes('big')")


LINE_ENDS = (
    ("a\r\nb\nc\rd", "A\nb\nc\nD", "A\r\nb\nc\rD"),
    ("a\nb\r\nc\nd\r\ne\n", "new\na\nc\nd\nE\n", "new\na\nc\nd\r\nE\n"),
    ("a\r\nb", "a\nb\nc\n", "a\r\nb\r\nc\r\n"),
    ("a\r\n\nb\r\n", "a\n\nb\n", "a\r\n\nb\r\n"),
    ("a\r\nb\r\n", "", ""),
    ("", "a\nb", "a\nb"),
)
"""An original value, the text in the editor, and the value to save."""


@in_real_time("drives a browser")
async def test_writes_change_only_what_the_user_changed(tmp_path: Path) -> None:
    require("chromium")

    async def edit(text: str) -> None:
        await tab.click("[aria-label=Edit]")
        await tab.until("document.querySelector('textarea')")
        await tab.run("document.querySelector('textarea').focus()")
        await tab.press("End")
        await tab.type(text)
        await tab.click("form .main")
        await tab.until("document.querySelector('dialog[open]')")

    async def stored() -> tuple[bytes, int]:
        (kv,) = (await get(node, b"a")).kvs
        return kv.value, kv.lease

    async def fails(title: str, message: str) -> None:
        await until_text(tab, title, "dialog h2")
        await tab.click("dialog footer button:last-child")
        await until_text(tab, message, "dialog [role=alert]")
        await tab.click("dialog footer button")
        await tab.until("!document.querySelector('dialog')")

    async with site(tmp_path) as frontends:
        registry = await frontends.world.leader()
        node = registry.member
        lease = 7
        grant = LeaseGrantRequest(ID=lease, TTL=600).SerializeToString()
        await node.write_async(CommandKind.LEASE_GRANT, grant, MEMBER)
        value = "\ufeffone\r\ntwo\nthree\rü".encode()
        await frontends.put(f"/api/v1/keys/a?lease={lease:x}", data=value)
        async with open_ui(frontends, "keys/a") as tab:
            await edit("!")
            await confirm_dialog(tab, "Save a?")
            await tab.until("document.querySelector('.value')?.innerText.includes('!')")
            saved, saved_lease = await stored()
            assert (saved.replace(b"!", b""), saved_lease) == (value, lease)
            module = "import(new URL('ui/-/values.js', document.baseURI))"
            for *texts, expected in LINE_ENDS:
                call = f"{module}.then((it) => it.withLineEnds(...{json.dumps(texts)}))"
                assert await tab.run(call) == expected

            await tab.click("[aria-label=Edit]")
            await tab.click("form .main")  # nothing has changed, so nothing is written
            await tab.until("!document.querySelector('textarea')")
            assert (await get(node, b"a")).kvs[0].version == 2

            await tab.click(".tools > button")
            await tab.until("document.activeElement?.name == 'key'")
            await tab.type("a")
            await tab.press("Tab")
            await tab.type("new")
            x, y = await tab.center("dialog textarea")
            await tab.mouse("mousePressed", x, y)
            await tab.mouse("mouseReleased", 1, y)  # a selection that ends outside the dialog
            await tab.click("dialog .main")
            await until_text(tab, "The key exists", "dialog")
            tab.accepts_questions = True
            await tab.until("document.querySelector('dialog textarea')?.value == 'new'")
            await tab.mouse("mousePressed", 1, y)
            await tab.mouse("mouseReleased", 1, y)
            await tab.until("!document.querySelector('dialog')")

            await edit("mine")
            await put(node, b"a", b"theirs")
            await tab.until("document.querySelector('.key-panel').innerText.includes('theirs')")
            await fails("Save a?", "modified")
            await until_async(lambda: len(tab.console_errors) == 2)  # both are 412 responses
            await tab.until("!document.querySelector('dialog')")
            for _ in range(2):
                await tab.press("Escape")
            assert await tab.run("location.hash") == "#/keys/a"
            assert "mine" in await tab.run("document.querySelector('textarea').value")
            assert await stored() == (b"theirs", 0)
            await tab.click(".key-panel form [type=button]")

            await tab.click("[aria-label=Delete]")
            await put(node, b"a", b"newer")
            await tab.until("document.querySelector('.value').innerText == 'newer'")
            await fails("Delete a?", "modified")
            await until_async(lambda: len(tab.console_errors) == 3)
            assert await stored() == (b"newer", 0)

            await register(node, instance := payment(1, ttl_s=600))
            await tab.run("location.hash = '#/services/payment?instance=payment-1'")
            await tab.click("aside:not(.key-panel) .actions button")
            await registry.service.override(instance.name, Status.OUT_OF_SERVICE, "broken")
            await fails("Drain payment-1?", "changed to OUT_OF_SERVICE")
            await tab.click("aside .actions .main")
            await tab.until("document.body.innerText.includes('back in service')")

            await tab.run("location.hash = '#/cluster'")
            await tab.until(f"document.body.innerText.includes('{__version__}')")
            assert all(re.search("status of (412|409)", each) for each in tab.console_errors)
            tab.console_errors.clear()


RESOURCE = """(async () => {
  const { Resource } = await import(new URL("ui/-/resource.js", document.baseURI));
  const pause = (ms) => new Promise((done) => setTimeout(done, ms));
  %s
})()"""

LATE = (
    RESOURCE
    % """
  const { revision } = await (await fetch("api/v1/overview")).json();
  let finish = null;
  const load = () => new Promise((done) => { finish = () => done({ revision, seen: [] }); });
  let changes = 0;
  const options = { topics: { keys: "late" }, apply: (data) => data.seen.push("event") };
  const resource = new Resource(load, options, () => { changes += 1; });
  await pause(0);
  finish();
  while (changes < 2) await pause(10); // the load, and the start of the stream
  resource.refresh();
  await fetch("api/v1/keys/late", { method: "PUT", body: "1" });
  while (changes < 4) await pause(10);
  finish();
  await pause(0);
  resource.close();
  return resource.data.seen;"""
)
"""A script in which an event arrives during a load that does not reflect it."""

LEFT = (
    RESOURCE
    % """
  const resource = new Resource(() => pause(20).then(() => "data"), {}, () => {});
  await pause(0);
  resource.close();
  await pause(40);
  return resource.data;"""
)
"""A script in which a response arrives after the user has left its view."""

PACED = (
    RESOURCE
    % """
  let loads = 0;
  const resource = new Resource(() => pause(50).then(() => (loads += 1)), {}, () => {});
  for (const deadline = performance.now() + 1000; performance.now() < deadline; await pause(10)) {
    resource.invalidate();
  }
  resource.close();
  return loads;"""
)


@pytest.mark.nightly
@in_real_time("drives a browser")
async def test_open_ui_misses_no_update_and_detects_enabled_auth(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends, open_ui(frontends) as tab:
        await tab.until("document.querySelector('h1')?.innerText == 'No services yet'")
        assert await tab.run(LATE) == ["event"]
        assert await tab.run(LEFT) is None
        assert await tab.run(PACED) in range(2, 7)
        users = Users(frontends)
        await users.enable()
        registry = await frontends.world.leader()
        await register(registry.member, payment(1, ttl_s=60))
        await tab.until("document.activeElement?.name == 'user'")
        tab.console_errors.clear()  # caused by the 401 responses


@in_real_time("drives a browser")
async def test_keys_that_a_url_cannot_name(tmp_path: Path) -> None:
    require("chromium")
    async with site(tmp_path) as frontends, open_ui(frontends, "keys") as tab:
        await put((await frontends.world.leader()).member, b"a/../b", b"the value")
        texts = {"..": "does not exist", "k" * 9_000: "too long", "a/../b": "the value"}
        for key, text in texts.items():
            await tab.run(f"location.hash = '#/keys/{key}'")
            await tab.until(f"document.querySelector('.key-panel')?.innerText.includes('{text}')")
        tab.console_errors.clear()  # caused by the 404 and 414 responses
