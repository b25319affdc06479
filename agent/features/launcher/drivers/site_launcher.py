"""The site's launcher as its trainers use it. It names the attempts in the shared folder, and finds them again."""

import asyncio
import hmac
import os
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from zlib import crc32

from agent.drivers.training.launcher_interface import StartedRound
from agent.drivers.training.trainer_client import JobTrainer
from agent.features.launcher.drivers.attempt import LOOK_S, Launcher, delete_earlier_attempts
from agent.features.launcher.drivers.launched_round import launched_round
from agent.logic.training.trainer_messages import TrainProgress, TrainRequest
from agent.wire.worker_settings import DeviceSettings


class SiteLauncher:
    """A ``RoundLauncher`` that runs the operator's command."""

    def __init__(self, launcher: Launcher, device: DeviceSettings, secret: bytes) -> None:
        """``secret``: the site's."""
        self._launcher, self._device = launcher, device
        self._attempt_prefix = f"{hmac.digest(secret, b'launcher', 'sha256').hex()[:8]}-{os.urandom(4).hex()}-"
        """Names this site and this run of its agent in the shared folder, which other sites may use too."""

    def launch(
        self,
        job_id: str,
        trainer: JobTrainer,
        request: TrainRequest,
        parameters: tuple[Path, Path | None],
        advanced: Callable[[TrainProgress], object],
    ) -> AbstractAsyncContextManager[StartedRound]:
        """See ``RoundLauncher``."""
        prefix = self._attempts_of(job_id)
        return launched_round(self._launcher, prefix, self._device, trainer, request, parameters, advanced)

    def locate_copies(self, job_id: str) -> str:
        """See ``RoundLauncher``."""
        return str(self._launcher.folder / f"{self._attempts_of(job_id)}*")

    async def wait_until_deleted(self, job_id: str) -> None:
        """See ``RoundLauncher``."""
        attempts = f"{self._attempts_of(job_id)}*"
        while await asyncio.to_thread(any, self._launcher.folder.glob(attempts)):  # noqa: ASYNC110 - the guard deletes them
            await asyncio.sleep(LOOK_S)

    def tidy(self) -> None:
        """Nobody waits for the thread, because a shared folder whose server is down blocks for ever."""
        arguments = (self._launcher.folder, self._attempt_prefix)
        threading.Thread(target=delete_earlier_attempts, args=arguments, daemon=True).start()

    def _attempts_of(self, job_id: str) -> str:
        """Return how the names of the job's folders in the launcher's folder begin."""
        return f"{self._attempt_prefix}{crc32(job_id.encode()):08x}-"
