"""Drives Debian's Chromium through the DevTools protocol, for web UI tests and screenshots.

async with browser() as chromium:
    tab = await chromium.open("http://127.0.0.1:2381/")
    await tab.until("document.querySelector('h1')")
    await tab.press("Enter")
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.time_limits import until, until_async, within_s

__all__ = ("CHROMIUM", "Browser", "Tab", "browser")

CHROMIUM = shutil.which("chromium")
_START_S = 30.0
_UNTIL_S = 15.0
_KEYS = {"Enter": 13, "Escape": 27, "Tab": 9, "ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39}
_KEYS |= {"ArrowDown": 40, "Home": 36, "End": 35}


class PageError(AssertionError):
    """An expectation about the page failed, or a script raised an exception."""


class Browser:
    """A Chromium instance. Its tabs share one connection."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._last = 0
        self._waiting: dict[int, asyncio.Future[Any]] = {}
        self.handlers: dict[str, Callable[[str, Any], None]] = {}
        """Event handlers by session ID."""

    async def read(self) -> None:
        """Dispatches Chromium's messages until the connection closes."""
        async for message in self._socket:
            payload = json.loads(message.data)
            if "id" not in payload:
                handler = self.handlers.get(payload.get("sessionId", ""))
                if handler is not None:
                    handler(payload["method"], payload["params"])
                continue
            waiting = self._waiting.pop(payload["id"])
            if "error" in payload:
                waiting.set_exception(PageError(payload["error"]["message"]))
            elif not waiting.done():
                waiting.set_result(payload["result"])

    async def call(self, method: str, session: str = "", **params: Any) -> Any:
        """Sends a DevTools command and returns its result."""
        self._last += 1
        self._waiting[self._last] = waiting = asyncio.get_running_loop().create_future()
        command: dict[str, Any] = {"id": self._last, "method": method, "params": params}
        await self._socket.send_json(command | ({"sessionId": session} if session else {}))
        return await asyncio.wait_for(waiting, within_s(_START_S))

    async def open(
        self, url: str, *, width: int = 1280, height: int = 800, dark: bool = False, scale: int = 1
    ) -> Tab:
        """Opens a tab in a new browser context."""
        context = (await self.call("Target.createBrowserContext"))["browserContextId"]
        target = await self.call("Target.createTarget", url="about:blank", browserContextId=context)
        attached = await self.call(
            "Target.attachToTarget", targetId=target["targetId"], flatten=True
        )
        tab = Tab(self, attached["sessionId"])
        for domain in ("Page", "Runtime", "Log", "Network"):
            await tab.call(f"{domain}.enable")
        await tab.set_viewport(width=width, height=height, dark=dark, scale=scale)
        await tab.go(url)
        return tab


class Tab:
    """A browser tab."""

    def __init__(self, owner: Browser, session: str) -> None:
        self.browser = owner
        self._session = session
        self.console_errors: list[str] = []
        """Console errors, including content security policy violations."""
        self.requested_urls: list[str] = []
        """All requested URLs."""
        self.questions: list[str] = []
        """The texts of the browser's own dialogs, which are answered at once."""
        self.accepts_questions = False
        self._answer: asyncio.Task[Any] | None = None
        owner.handlers[session] = self._on_event

    def _on_event(self, method: str, params: Any) -> None:
        if method == "Runtime.exceptionThrown":
            details = params["exceptionDetails"]
            self.console_errors.append(
                details.get("exception", {}).get("description", details["text"])
            )
        elif method == "Log.entryAdded" and params["entry"]["level"] == "error":
            self.console_errors.append(
                f"{params['entry']['text']} {params['entry'].get('url', '')}"
            )
        elif method == "Network.requestWillBeSent":
            self.requested_urls.append(params["request"]["url"])
        elif method == "Page.javascriptDialogOpening":
            self.questions.append(params["message"])
            answer = self.call("Page.handleJavaScriptDialog", accept=self.accepts_questions)
            self._answer = asyncio.create_task(answer)

    async def call(self, method: str, **params: Any) -> Any:
        """Sends a DevTools command to this tab."""
        return await self.browser.call(method, self._session, **params)

    async def go(self, url: str) -> None:
        """Navigates to `url`."""
        await self.call("Page.navigate", url=url)

    async def set_viewport(
        self, *, width: int, height: int, dark: bool = False, scale: int = 1
    ) -> None:
        """Sets the viewport size and the preferred color scheme."""
        await self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=scale,
            mobile=width < 600,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme])

    async def run(self, script: str) -> Any:
        """Evaluates an expression in the page, awaiting promises."""
        result = await self.call(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        if "exceptionDetails" in result:
            raise PageError(result["exceptionDetails"]["exception"]["description"])
        return result["result"].get("value")

    async def until(self, script: str, timeout_s: float = _UNTIL_S) -> Any:
        """Waits until an expression is truthy in the page and returns its value."""

        async def truthy_values() -> list[Any]:
            try:
                value = await self.run(script)
            except PageError as error:
                if "navigated or closed" not in str(error):
                    raise
                return []  # The page is being reloaded or redirected.
            return [value] if value or value in ({}, []) else []  # DOM elements are returned as {}

        try:
            return (await until_async(truthy_values, script, timeout_s))[0]
        except AssertionError as error:
            text = await self.text()
            raise PageError(f"{error}\n{self.console_errors}\n{text[:3000]}") from None

    async def text(self) -> str:
        """Returns the visible text of the page."""
        return str(await self.run("document.body.innerText"))

    async def press(self, key: str) -> None:
        """Presses and releases a key."""
        named = {"key": key, "windowsVirtualKeyCode": _KEYS.get(key, 0)}
        text = {"text": "\r"} if key == "Enter" else {"text": key} if len(key) == 1 else {}
        await self.call("Input.dispatchKeyEvent", type="keyDown", **named, **text)
        await self.call("Input.dispatchKeyEvent", type="keyUp", **named)

    async def type(self, text: str) -> None:
        """Types the text one character at a time."""
        for each in text:
            await self.press(each)

    async def click(self, selector: str) -> None:
        """Clicks the center of the first matching element."""
        x, y = await self.center(selector)
        await self.mouse("mousePressed", x, y)
        await self.mouse("mouseReleased", x, y)

    async def center(self, selector: str) -> tuple[float, float]:
        """Returns the coordinates of an element's center."""
        found = json.dumps(selector)
        box = await self.until(
            f"(() => {{ const el = document.querySelector({found}); if (!el) return null;"
            "el.scrollIntoView({block: 'nearest'}); const box = el.getBoundingClientRect();"
            "return [box.x + box.width / 2, box.y + box.height / 2]; })()"
        )
        return box[0], box[1]

    async def mouse(self, kind: str, x: float, y: float) -> None:
        """Dispatches a mouse event."""
        pressed = {} if kind == "mouseMoved" else {"button": "left", "clickCount": 1}
        await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, **pressed)

    async def screenshot(self, form: str = "png", quality: int = 90) -> bytes:
        """Takes a screenshot of the viewport. `quality` applies to WebP and JPEG."""
        await self.run("new Promise(done => requestAnimationFrame(() => setTimeout(done, 100)))")
        fine = {} if form == "png" else {"quality": quality}
        taken = await self.call("Page.captureScreenshot", format=form, **fine)
        return base64.b64decode(taken["data"])


@asynccontextmanager
async def browser() -> AsyncIterator[Browser]:
    """Runs a headless Chromium for the duration of the block."""
    assert CHROMIUM is not None, "apt-get install --no-install-recommends chromium"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        process = await asyncio.create_subprocess_exec(
            CHROMIUM,
            "--headless=new",
            "--no-sandbox",  # the sandbox is unavailable to root
            "--disable-gpu",
            "--disable-dev-shm-usage",
            # Prevent connections to any other host.
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            "--no-proxy-server",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-first-run",
            "--hide-scrollbars",
            # Chromium's own window and address bar would cost more CPU time than most tests.
            "--no-startup-window",
            "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIReloadButton,"
            "InitialWebUI,PreloadTopChromeWebUI,SpareRendererForSitePerProcess",
            "--remote-debugging-port=0",
            f"--user-data-dir={profile}",
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
            env={**os.environ, "LANG": "C.UTF-8", "TMPDIR": profile},
        )
        try:
            address = await asyncio.to_thread(_address, Path(profile, "DevToolsActivePort"))
            async with (
                aiohttp.ClientSession() as session,
                session.ws_connect(address, max_msg_size=0) as socket,
            ):
                instance = Browser(socket)
                reading = asyncio.create_task(instance.read())
                yield instance
                await instance.call("Browser.close")
                await reading
        finally:
            if process.returncode is None:
                try:
                    await asyncio.wait_for(process.wait(), 5)
                except TimeoutError:
                    process.kill()
                    await process.wait()


def _address(port_file: Path) -> str:
    """Returns the DevTools URL from the port file that Chromium writes."""
    until(lambda: port_file.exists() and port_file.read_text().count("\n"), "Chromium")
    port, path = port_file.read_text().split("\n")[:2]
    return f"ws://127.0.0.1:{port}{path}"
