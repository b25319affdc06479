"""Deploys a model for the web UI: takes its files, and runs ``atoll model push`` in a process of its own.

======  =====================  ==========================================================================
GET     /data/deploy           ``{"deployment"}``: the latest, see ``Deployment.as_json``; or null
POST    /data/deploy           an order (``agent.features.web_ui.daemon.page.deployment_order``) -> ``{"id"}``
PUT     /data/deploy/file      ``?id=ID&path=PATH``: one of its files; after the last the command starts
POST    /data/deploy/signed    ``{"id"}``: its ``bodies`` are signed and submitted
POST    /data/deploy/cancel    ``{"id"}``
======  =====================  ==========================================================================

The command can open none of the site's files, and gets no key. It hands over its documents
(``agent.features.web_ui.cli.push_for_page.py``), and the page signs them like all others.
"""

import asyncio
import contextlib
import os
import re
import secrets
import shutil
import signal
from collections import deque
from collections.abc import Callable
from pathlib import Path

import orjson
from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.api.json_bodies import Json, answer, read_object
from agent.drivers.system.python_command import code_path, module_command
from agent.features.web_ui.daemon.page.deployment_order import KEYS, SITES_FILE, UPLOADS, DeploymentOrder, read_order
from agent.features.web_ui.logic.answers import BegunPush, LatestPush, PushState
from agent.foundation.errors import AtollError, Busy, NotFound, UsageError
from agent.wire.limits import REQUEST_DOCUMENTS_BYTES_MAX

COMMAND = "agent.workers.sandbox.confined_command", "agent.features.web_ui.cli.push_for_page"
PAUSE_S_MAX = 120.0
"""Longest pause in an upload; after that, the browser is taken to be gone."""
SIGNING_S_MAX = 3600.0
"""Longest wait for the signature: the admin may have left during a long conversion."""
RUN_S_MAX = 6 * 3600.0
"""How long the command may print nothing, as during a conversion. It reports transfers while their bytes flow."""
LINES_MAX = 200
LINE_CHARS_MAX = 500
PIECE_BYTES = 1 << 20
COPIES = 2
"""Copies of an upload on the disk: the uploaded files, and their blobs."""
_PASSED = re.compile(
    r"PATH|LANG|LD_LIBRARY_PATH|(OMP|OPENBLAS|ORT)_\w+|HF_(TOKEN|ENDPOINT|HUB_\w+_TIMEOUT|HUB_DISABLE_\w+)"
    r"|SSL_CERT_(FILE|DIR)|REQUESTS_CA_BUNDLE|(?i:(https?|all|no)_proxy)"
    r"|PIP_((EXTRA_)?INDEX_URL|NO_INDEX|FIND_LINKS|TRUSTED_HOST|CERT)"
)
"""The variables that the command gets; others may hold the keys of upstreams."""
_UP = b"\x1b[A"
_ESCAPE = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


class Deployment:
    """One run of the command."""

    def __init__(self, order: DeploymentOrder, settings: SiteSettings) -> None:
        """Begin to wait for the files."""
        self.id, self._order = secrets.token_hex(8), order
        self._folder, self._socket = settings.deploy_dir, settings.admin_socket
        self._state = "uploading" if order.files else "running"
        self._unsent, self._sending = set(order.files), False
        self._lines: deque[str] = deque(maxlen=LINES_MAX)
        self._bodies: list[str] = []
        self._error: Json | None = None
        self._is_published = False
        self._prepared, self._progress, self._signed = (asyncio.Event() for _ in range(3))
        self.task = asyncio.create_task(self._run(), name="deployment of a model")

    def as_json(self) -> PushState:
        """Describe the deployment."""
        return PushState(
            id=self.id,
            name=self._order.name,
            state=self._state,
            lines=[*filter(None, self._lines)],
            bodies=self._bodies,
            is_published=self._is_published,
            failure=self._error,
        )

    async def receive(self, request: web.Request) -> None:
        """Store one of the order's files.

        Raises:
            UsageError: it is not expected now, or has another size.
        """
        path = request.query.get("path", "")
        if self._state != "uploading" or self._sending or path not in self._unsent:
            raise UsageError(f"the site does not expect {path!r:.80} now")
        self._sending = True
        try:
            await self._prepared.wait()
            await self._store(request, self._folder / UPLOADS / path, self._order.files[path])
        except ConnectionError:
            raise
        except OSError as error:  # also a pause that was too long
            why = error.strerror or "its upload has stalled"
            raise AtollError(f"{path} cannot be stored at this site", why=why) from None
        finally:
            self._sending = False
        self._unsent.remove(path)
        self._progress.set()

    async def _store(self, request: web.Request, target: Path, left: int) -> None:
        await asyncio.to_thread(target.parent.mkdir, parents=True, exist_ok=True)
        with await asyncio.to_thread(target.open, "wb") as file:
            while piece := await asyncio.wait_for(request.content.read(PIECE_BYTES), PAUSE_S_MAX):
                left -= len(piece)
                if left < 0 or self._state != "uploading":
                    break
                await asyncio.to_thread(file.write, piece)
                self._progress.set()
        if self._state != "uploading":
            raise UsageError("the deployment has ended")
        if left:
            raise UsageError(f"{target.name} has changed its size since it was chosen", mend="choose it again")

    def signed(self) -> None:
        """Let the command go on."""
        if self._state == "signing":
            self._state, self._bodies, self._is_published = "running", [], True
            self._signed.set()

    async def _run(self) -> None:
        try:
            await asyncio.to_thread(self._prepare)
            self._prepared.set()
            while self._unsent:
                await _within(self._progress, PAUSE_S_MAX, "the upload has stalled")
            self._state = "running"
            async with asyncio.timeout(RUN_S_MAX) as silence:
                await self._push(silence)
        except asyncio.CancelledError:
            self._fail(AtollError("the deployment was cancelled"))
        except TimeoutError:
            self._fail(AtollError(f"the deployment has shown no progress for {RUN_S_MAX / 3600:.0f} hours"))
        except (OSError, ValueError) as error:
            self._fail(AtollError("the site cannot run the deployment", why=str(error)))
        except AtollError as error:
            self._fail(error)
        finally:
            self._state, self._bodies = "running", []  # takes no more files
            self._prepared.set()
            try:
                await asyncio.to_thread(shutil.rmtree, self._folder, ignore_errors=True)
            finally:
                self._state = "failed" if self._error else "done"

    def _fail(self, error: AtollError) -> None:
        self._error = {"what": error.what, "why": error.why, "mend": error.mend}

    def _prepare(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
        (self._folder / "temporary").mkdir(parents=True)
        (self._folder / SITES_FILE).write_text("\n".join(self._order.sites), encoding="ascii")

    async def _push(self, silence: asyncio.Timeout) -> None:
        temporary = str(self._folder / "temporary")
        environment = {
            **{name: text for name, text in os.environ.items() if _PASSED.fullmatch(name)},
            **code_path(),
            "HF_HOME": temporary,
            "HOME": temporary,
            "TMPDIR": temporary,
            "PYTHONUNBUFFERED": "1",
            "PYTHONIOENCODING": "utf-8:replace",
            "TQDM_POSITION": "-1",  # downloads show their progress without a terminal
        }
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *module_command(*COMMAND, *self._order.arguments, f"--socket={self._socket}"),
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            cwd=self._folder,
            env=environment,
            start_new_session=True,
            limit=2 * REQUEST_DOCUMENTS_BYTES_MAX,
        )
        assert process.stderr is not None
        printing = asyncio.create_task(self._keep_lines(process.stderr, silence))
        try:
            await self._converse(process)
            await process.wait()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # conversions have processes of their own
            await process.wait()
            await printing
        if process.returncode and self._error is None:
            is_killed = process.returncode == -signal.SIGKILL
            raise AtollError(
                f"the deployment has ended with code {process.returncode}",
                why="the site may have too little memory for this model" if is_killed else "",
            )

    async def _converse(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        assert process.stdin is not None
        async for line in process.stdout:
            message = orjson.loads(line)
            if "error" in message:
                self._error = message["error"]
                continue
            self._state, self._bodies = "signing", message["bodies"]
            await _within(self._signed, SIGNING_S_MAX, "nobody has signed the deployment in time")
            process.stdin.write(b"\n")

    async def _keep_lines(self, stream: asyncio.StreamReader, silence: asyncio.Timeout) -> None:
        """Keep what a terminal would show: a progress bar replaces its line, after a carriage return or a step up."""
        line, is_above = b"", False
        self._lines.append("")
        while piece := await stream.read(PIECE_BYTES):
            if not silence.expired():
                silence.reschedule(asyncio.get_running_loop().time() + RUN_S_MAX)
            for part in re.split(rb"([\r\n])", piece):
                if part == b"\n" and not is_above:
                    self._lines.append("")
                is_above = part.endswith(_UP) if part else is_above
                line = b"" if part in (b"\r", b"\n") else (line + part)[: 4 * LINE_CHARS_MAX]
                if text := _ESCAPE.sub("", line.decode(errors="replace")).rstrip():
                    self._lines[-1] = text[:LINE_CHARS_MAX]


async def _within(event: asyncio.Event, seconds: float, otherwise: str) -> None:
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        raise AtollError(otherwise, mend="deploy it again") from None
    event.clear()


class PageDeployments:
    """One deployment at a time, as a conversion may take most of a site's memory."""

    def __init__(self, settings: Callable[[], SiteSettings]) -> None:
        self._settings = settings
        self._latest: Deployment | None = None

    def begin(self, order: DeploymentOrder) -> Deployment:
        """Raises ``Busy`` while another one runs, or if the disk lacks room for the files."""
        if self._latest is not None and not self._latest.task.done():
            raise Busy(f"this site is deploying {self._latest.as_json().name}", mend="wait for its end, or cancel it")
        settings = self._settings()
        needed = COPIES * sum(order.files.values()) + settings.storage.blob_reserve_bytes
        if needed > (free := shutil.disk_usage(settings.state_dir).free):
            raise Busy(
                "this site's disk is too full for the model",
                why=f"it needs {needed >> 20:,} MiB, and {free >> 20:,} MiB are free",
                mend="free some space, or deploy it in the web UI of another site",
            )
        self._latest = Deployment(order, settings)
        return self._latest

    async def remove_files(self) -> None:
        """Remove what a crash has left."""
        if self._latest is None:
            await asyncio.to_thread(shutil.rmtree, self._settings().deploy_dir, ignore_errors=True)

    async def close(self) -> None:
        """End the deployment that runs."""
        if self._latest is not None:
            self._latest.task.cancel()
            await asyncio.wait([self._latest.task])

    def _find(self, given: object) -> Deployment:
        if self._latest is None or self._latest.id != given:
            raise NotFound("the site knows no such deployment", why="it may have restarted")
        return self._latest

    def routes(self) -> list[web.RouteDef]:
        """Routes of the web UI."""

        async def show(_: web.Request) -> web.Response:
            return answer(LatestPush(deployment=self._latest.as_json() if self._latest else None))

        async def begin(request: web.Request) -> web.Response:
            return answer(BegunPush(id=self.begin(read_order(await read_object(request, KEYS))).id))

        async def receive(request: web.Request) -> web.Response:
            await self._find(request.query.get("id")).receive(request)
            return answer({})

        async def signed(request: web.Request) -> web.Response:
            self._find((await read_object(request, ("id",))).get("id")).signed()
            return answer({})

        async def cancel(request: web.Request) -> web.Response:
            self._find((await read_object(request, ("id",))).get("id"))
            await self.close()
            return answer({})

        return [
            web.get("/data/deploy", show),
            web.post("/data/deploy", begin),
            web.put("/data/deploy/file", receive),
            web.post("/data/deploy/signed", signed),
            web.post("/data/deploy/cancel", cancel),
        ]
