"""A page as a person sees it, in a real browser: its text, its picture, and whether it fits."""

import asyncio
import base64
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from processes import ask, wait_until
from real.parts import CHROMIUM, need

__all__ = ["Look", "look"]

HEIGHT = 900
SEEN = """({
    text: document.body.innerText, markup: document.documentElement.outerHTML, title: document.title,
    width: document.documentElement.scrollWidth, paper: getComputedStyle(document.body).backgroundColor,
})"""


@dataclass(frozen=True)
class Look:
    """The rendered page. `faults` are the errors in the browser's console."""

    text: str
    markup: str
    title: str
    width: int
    paper: str
    faults: list[str]


class _Tab:
    """One page, driven by the DevTools protocol."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._count = 0
        self.faults: list[str] = []

    async def ask(self, method: str, **params: object) -> dict[str, Any]:
        self._count += 1
        await self._socket.send_json({"id": self._count, "method": method, "params": params})
        while True:
            told = await self._socket.receive_json(timeout=60)
            if told.get("method") == "Runtime.exceptionThrown":
                self.faults.append(str(told["params"]["exceptionDetails"]))
            if told.get("method") == "Log.entryAdded" and told["params"]["entry"]["level"] == "error":
                self.faults.append(str(told["params"]["entry"]["text"]))
            if told.get("id") == self._count:
                assert "error" not in told, told
                return dict(told["result"])

    async def evaluate(self, script: str) -> Any:
        found = await self.ask("Runtime.evaluate", expression=script, returnByValue=True)
        return found["result"].get("value")


def look(
    url: str,
    directory: Path,
    *,
    until: str,
    width: int = 1600,
    is_dark: bool = False,
    picture: str = "",
    height: int = HEIGHT,
) -> Look:
    """Opens a page and waits for a text on it.

    Args:
        directory: for what the browser writes.
        width, height: of the window, in CSS pixels.
        picture: the name of a PNG file there.
    """
    with _browser(directory / "browser") as port:
        return asyncio.run(
            _look(port, url, until, (width, height), is_dark, directory / picture if picture else None)
        )


async def _look(
    port: str, url: str, until: str, size: tuple[int, int], is_dark: bool, picture: Path | None
) -> Look:
    width, height = size
    async with _tab(port) as tab:
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        await tab.ask("Emulation.setEmulatedMedia", features=[scheme])
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        await tab.ask("Emulation.setDeviceMetricsOverride", **metrics)
        for domain in ("Runtime", "Log", "Page"):
            await tab.ask(f"{domain}.enable")
        await tab.ask("Page.navigate", url=url)
        async with asyncio.timeout(60):
            while until not in (await tab.evaluate("document.body ? document.body.innerText : ''") or ""):  # noqa: ASYNC110 - the page tells nobody
                await asyncio.sleep(0.1)
        if picture is not None:
            taken = await tab.ask("Page.captureScreenshot", format="png")
            picture.write_bytes(base64.b64decode(taken["data"]))
        return Look(**await tab.evaluate(SEEN), faults=tab.faults)


@asynccontextmanager
async def _tab(port: str) -> AsyncIterator[_Tab]:
    def pages() -> list[dict[str, str]]:
        return [each for each in ask(f"127.0.0.1:{port}", "/json/list").json() if each["type"] == "page"]

    wait_until(lambda: bool(pages()), "the first tab is open")  # the port opens before it
    url = pages()[0]["webSocketDebuggerUrl"]
    async with aiohttp.ClientSession() as session, session.ws_connect(url, max_msg_size=0) as socket:
        yield _Tab(socket)


@contextmanager
def _browser(profile: Path) -> Iterator[str]:
    """Starts a browser, and yields its DevTools port."""
    program = need(CHROMIUM) / "chromium"
    shutil.rmtree(profile, ignore_errors=True)
    process = subprocess.Popen(
        [program, "--headless", "--no-sandbox", "--disable-gpu", "--remote-debugging-port=0",
         f"--user-data-dir={profile}", "about:blank"],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    told = profile / "DevToolsActivePort"
    try:
        wait_until(lambda: told.exists() and "\n" in told.read_text(), "the browser is up")
        yield told.read_text().split()[0]
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(30)
        process.kill()
        process.wait()
