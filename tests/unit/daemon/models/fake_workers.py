"""The supervisor of workers, with processes, a gateway and a site that only remember what they are sent."""

import asyncio
from dataclasses import replace
from pathlib import Path

from agent.daemon.models import worker_process
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.workers import Workers
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.processes.child_process import ChildProcess
from agent.wire.worker_messages import FROM_WORKER, TO_WORKER
from agent.wire.worker_settings import CodeSettings, LanguageSettings, OnnxSettings, UpstreamSettings

PLAN = WorkerPlan(
    onnx=OnnxSettings(),
    code=CodeSettings(log_bytes=1 << 20, packages="/nowhere"),
    language=LanguageSettings(1 << 30),
    upstreams={"big": UpstreamSettings("http://127.0.0.1:1", key_variable="BIG_KEY", requests=2)},
    devices=("",),
    slots=2,
    processes=3,
    slot_bytes=4096,
    providers=("GPU", "CPU"),
    site_name="berlin",
    logs_dir=Path("/nowhere"),
    unload_after_s=0.0,
)


class Child:
    """Remembers what a process is sent."""

    def __init__(self, name, module, settings, callbacks, environment, log):
        self.name, self.module, self.log, self.callbacks = name, module, log, callbacks
        self.settings, self.environment = TO_WORKER.unpack(settings), environment
        self.sent, self.pid, self.state, self.restarts = [], None, "running", 0
        self.was_killed = self.is_stopped = self.skipped = False

    status = ChildProcess.status

    async def run(self):
        pass

    def post(self, data, _=()):
        self.sent.append(TO_WORKER.unpack(data))
        return True

    async def drain(self):
        return True

    def configure(self, settings):
        self.settings = TO_WORKER.unpack(settings)

    def says(self, *messages):
        for message in messages:
            self.callbacks.received(FROM_WORKER.pack(message))

    def unsteady(self, _):
        return ""

    def kill(self):
        self.was_killed = True

    def renew(self):
        self.restarts += 1
        self.callbacks.gone("killed by SIGKILL")

    def skip_backoff(self):
        self.skipped = True

    async def stop(self):
        self.is_stopped = True


class Supervised:
    """``shared`` and ``children``: the shared and the dedicated processes that were made."""

    def __init__(self, folder, monkeypatch, **plan):
        self.children, self.to_gateway, self.events, self.tasks = [], [], [], set()
        monkeypatch.setattr(worker_process, "ChildProcess", self._child)
        self.blobs = BlobStore(folder / "blobs", reserve_bytes=0)
        self.plan = replace(PLAN, logs_dir=folder / "logs", **plan)
        self.workers = Workers(
            self.plan, blobs=self.blobs, to_gateway=self._to_gateway, feed=self.events.append, spawn=self._spawn
        )
        self.shared, self.children = self.children, []

    def _child(self, *arguments):
        self.children.append(Child(*arguments))
        return self.children[-1]

    def _to_gateway(self, message, _):
        self.to_gateway.append(message)
        return True

    def _spawn(self, work):
        self.tasks.add(task := asyncio.get_running_loop().create_task(work))
        return task

    async def settled(self):
        async with asyncio.timeout(5):
            await asyncio.sleep(0)
            await asyncio.gather(*self.tasks)

    def note_running(self, child, key):
        """Have the process run a request for this model."""
        (worker,) = (process for process in self.workers._all() if process.child is child)
        next(iter(worker.links._memories.values()))[0].note_running(0, key)
