"""Drives headless Chromium over the DevTools protocol (chromedevtools.github.io/devtools-protocol)."""

import asyncio
import base64
import contextlib
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any, Self

import aiohttp

WAIT_S = 120.0
"""The machine may be busy."""
POLL_S = 0.05
POLL_S_MAX = 0.5
"""A long wait asks less often, because many expressions make the browser lay out the page."""
FRAMES = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(() => setTimeout(done))))"
"""Ends after the next frames: what has changed is drawn by then."""
AIM = """((selector) => {
  const one = document.querySelector(selector);
  if (!one || one.disabled) return null;
  const middle = () => {
    const { x, y, width, height } = one.getBoundingClientRect();
    const at = [x + width / 2, y + height / 2];
    return one.contains(document.elementFromPoint(...at)) ? at : null;
  };
  const at = middle() ?? (one.scrollIntoView({ block: "center", inline: "center" }), middle());
  if (!at) return null;
  const aim = (window.aim = { listening: new AbortController(), isHit: false });
  const check = (event) => {
    if (document.querySelector(selector)?.contains(event.target)) return (aim.isHit = event.type === "click");
    event.preventDefault();
    return event.stopImmediatePropagation();
  };
  for (const type of ["pointerdown", "mousedown", "click"]) addEventListener(type, check, { capture: true, signal: aim.listening.signal });
  return at;
})"""  # noqa: E501 - embedded source keeps its own lines
"""Returns the middle of an element that can be clicked now.

Until ``aim.listening`` ends, a click elsewhere does nothing.
"""
KEYS = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39, "ArrowDown": 40}
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-extensions",
    "--hide-scrollbars",
    "--remote-debugging-port=0",
    "--no-proxy-server",
    "--disable-back-forward-cache",
    "--disable-hang-monitor",
    "--disable-background-timer-throttling",
    "--disable-renderer-backgrounding",
    "--disable-ipc-flooding-protection",
    # These halve the CPU time that loading a page takes.
    "--disable-software-rasterizer",
    "--disable-site-isolation-trials",
    "--process-per-site",
    "--incognito",
    "--disable-features=RenderDocument,SpareRendererForSitePerProcess,WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,Translate,OptimizationHints,MediaRouter",
)


class Chromium:
    """A browser with one tab."""

    def __init__(self, process: asyncio.subprocess.Process, socket: aiohttp.ClientWebSocketResponse):
        self._process, self._socket = process, socket
        self._answers: dict[int, asyncio.Future[Any]] = {}
        self._tab = ""
        self._singleton: Path | None = None
        """A folder in /tmp that a killed browser leaves behind."""
        self._reader = asyncio.create_task(self._read())
        self.errors: list[str] = []
        """What the page has written to its console as an error, and exceptions."""

    @classmethod
    async def start(cls, http: aiohttp.ClientSession, folder: Path, *more: str) -> Self:
        """``folder``: for the browser's profile."""
        program = shutil.which("chromium")
        assert program, "chromium is missing; make test-system installs it"
        as_root = ("--no-sandbox",) if os.geteuid() == 0 else ()
        process = await asyncio.create_subprocess_exec(
            program,
            *FLAGS,
            *as_root,
            *more,
            f"--user-data-dir={folder}",
            "about:blank",
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
            process_group=0,
        )
        told = folder / "DevToolsActivePort"
        async with asyncio.timeout(WAIT_S):
            while not (told.exists() and len(told.read_text().splitlines()) == 2):  # noqa: ASYNC110 - the browser tells nobody
                await asyncio.sleep(POLL_S)
        port, path = told.read_text().splitlines()
        socket = await http.ws_connect(f"ws://127.0.0.1:{port}{path}", max_msg_size=64 << 20)
        self = cls(process, socket)
        if (link := folder / "SingletonSocket").is_symlink():
            self._singleton = link.readlink().parent
        tabs: list[str] = []
        async with asyncio.timeout(WAIT_S):
            while not tabs:  # the port opens before the tab
                await asyncio.sleep(POLL_S)
                targets = (await self.call("Target.getTargets"))["targetInfos"]
                tabs = [target["targetId"] for target in targets if target["type"] == "page"]
        attached = await self.call("Target.attachToTarget", targetId=tabs[0], flatten=True)
        self._tab = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")
        await self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        return self

    async def close(self) -> None:
        """Kill the browser's processes: one that is asked to end may do so before it answers, or write on after it."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        await self._process.wait()
        if self._singleton:
            shutil.rmtree(self._singleton, ignore_errors=True)
        self._reader.cancel()
        await self._socket.close()

    async def call(self, method: str, **params: Any) -> Any:
        number = len(self._answers)
        self._answers[number] = asyncio.get_running_loop().create_future()
        message = {"id": number, "method": method, "params": params}
        if self._tab:
            message["sessionId"] = self._tab
        await self._socket.send_json(message)
        async with asyncio.timeout(WAIT_S):
            return await self._answers[number]

    async def _read(self) -> None:
        async for message in self._socket:
            told = json.loads(message.data)
            if "id" in told:
                answer = self._answers[told["id"]]
                if answer.done():
                    continue  # nobody waits any more
                if "error" in told:
                    answer.set_exception(AssertionError(told["error"]["message"]))
                else:
                    answer.set_result(told["result"])
            elif told["method"] == "Runtime.exceptionThrown":
                details = told["params"]["exceptionDetails"]
                self.errors.append(details.get("exception", {}).get("description", details["text"]))
            elif told["method"] == "Log.entryAdded" and told["params"]["entry"]["level"] == "error":
                entry = told["params"]["entry"]
                self.errors.append(f"{entry['text']} {entry.get('url', '')}")

    # --- what a person does ------------------------------------------------------------------------
    async def show(self, width: int, height: int, *, is_dark: bool = False) -> None:
        """Set the size of the window and the colour scheme."""
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 500
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        still = {"name": "prefers-reduced-motion", "value": "reduce"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme, still])

    async def go(self, url: str) -> None:
        await self.call("Page.navigate", url=url)

    async def run(self, script: str) -> Any:
        """The value of an expression in the page; a promise is awaited."""
        done = await self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in done:
            details = done["exceptionDetails"]
            raise AssertionError(details.get("exception", {}).get("description", details["text"]))
        return done["result"].get("value")

    async def until(self, script: str) -> Any:
        """Wait until the expression is true. It may fail until then: an element is not there yet, or the page loads."""
        failure = ""
        pause_s = POLL_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while True:
                    try:
                        if value := await self.run(script):
                            return value
                    except AssertionError as error:
                        failure = str(error)
                    await asyncio.sleep(pause_s)
                    pause_s = min(1.2 * pause_s, POLL_S_MAX)
        text = await self.run("document.body.innerText.slice(0, 2000)")
        raise AssertionError(f"never true: {script}\n{failure}\n{text}\n{self.errors}")

    async def click(self, selector: str) -> None:
        """Click at the middle of an element, as a mouse does; again if it has moved away meanwhile."""
        async with asyncio.timeout(2 * WAIT_S):
            while True:
                x, y = await self.until(f"{AIM}({json.dumps(selector)})")
                for kind in ("mouseMoved", "mousePressed", "mouseReleased"):
                    await self.mouse(kind, x, y)
                if await self.run("aim.listening.abort(), aim.isHit"):
                    return
                await self.run(FRAMES)

    async def mouse(self, kind: str, x: float, y: float) -> None:
        """``kind``: mouseMoved, mousePressed or mouseReleased."""
        button = {} if kind == "mouseMoved" else {"button": "left", "clickCount": 1}
        await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, **button)

    async def press(self, *keys: str) -> None:
        """Press named keys, or type text."""
        for key in keys:
            if key not in KEYS:
                await self.call("Input.insertText", text=key)
                continue
            code = {"key": key, "code": key, "windowsVirtualKeyCode": KEYS[key]}
            text = {"text": "\r"} if key == "Enter" else {}
            await self.call("Input.dispatchKeyEvent", type="keyDown", **code, **text)
            await self.call("Input.dispatchKeyEvent", type="keyUp", **code)

    async def choose_file(self, selector: str, path: Path) -> None:
        """Choose a file in a form, once that is there."""
        find = f"document.querySelector({json.dumps(selector)})"
        await self.until(f"!!{find}")
        field = (await self.call("Runtime.evaluate", expression=find))["result"]
        await self.call("DOM.setFileInputFiles", objectId=field["objectId"], files=[str(path)])

    async def picture(self, path: Path, kind: str = "png", quality: int = 100) -> None:
        """Write what is in the window to a file; ``quality`` counts for webp."""
        more = {"quality": quality} if kind == "webp" else {}
        taken = await self.call("Page.captureScreenshot", format=kind, **more)
        path.write_bytes(base64.b64decode(taken["data"]))  # noqa: ASYNC240 - a test
