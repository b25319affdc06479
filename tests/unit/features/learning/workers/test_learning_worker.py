"""How much time the learning worker gives to upkeep."""

import asyncio
from contextlib import suppress

from agent.drivers.system.clock import monotonic_s
from agent.features.learning.logic.learning_messages import LearningSettings
from agent.features.learning.workers import learning_worker


async def test_costly_upkeep_is_prompt_at_first_and_then_takes_a_twentieth_of_the_time(tmp_path, monkeypatch):
    readings = []

    def cpu_s():
        readings.append(monotonic_s())
        return 30 * len(readings)

    monkeypatch.setattr(learning_worker, "thread_cpu_s", cpu_s)
    worker = learning_worker.LearningWorker(LearningSettings("", str(tmp_path / "calls"), str(tmp_path), "", 0, ()))
    with suppress(TimeoutError):
        await asyncio.wait_for(worker.keep_tidy(), 2000)
    assert [round(at - readings[0]) for at in readings[::2]] == [0, 1, 2, 3, 4, 5, 6, 600, 1200, 1800]
