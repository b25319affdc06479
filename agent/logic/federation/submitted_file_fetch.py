"""Brings the files to this site that were submitted with a job: its code, packages, and parameters.

The code is fetched to be read, approved, and run; the others only where the code may run and needs them, because they
can be large.

At first only the site where the job was submitted has them. What one site has fetched it gives to others
(``site/models/blob_search.py``).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from random import Random
from typing import ClassVar

from agent.foundation.backoff import Backoff
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest, SiteId
from agent.foundation.magic_numbers import ZIP
from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, parse_bundle
from agent.logic.bundles.locked_wheels import WHEELS_BYTES_MAX
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import FetchBlob, Label, ReadBlob
from agent.logic.training import safetensors_header
from agent.wire.catalog_documents import Job

RETRY = Backoff(first_s=1.0, max_s=30.0)


class SubmittedCopy(ABC):
    """This site's copy of one file of a job."""

    bytes_max: ClassVar[int]

    def __init__(
        self, env: JobEnv, rng: Random, sources: Callable[[], tuple[SiteId, ...]], arrived: Callable[[float], None]
    ) -> None:
        """``sources``: sites that may have it; ``arrived`` is called once it is here and was read."""
        self._job, self._me, self._outbox, self._context = env
        self._rng, self._sources, self._arrived = rng, sources, arrived
        self.digest = Digest(self.named(env.job))
        self._was_read = self._is_over = False
        self._is_sought = False
        """A fetch or a read of it is under way."""
        self._tries, self._retry_at = 0, NEVER

    @staticmethod
    @abstractmethod
    def named(job: Job) -> bytes:
        """Its digest in the job's document; empty: there is none."""

    def is_wanted(self) -> bool:
        """Whether to fetch it if it is not here."""
        return self._context.may_hold(self._job, self._me)

    @abstractmethod
    def is_public(self, data: bytes) -> bool:
        """Whether every site may have the file that begins with ``data``, as far as the job's residency allows it.

        Raises:
            Malformed: it is no such file.
        """

    def seek(self, now: float) -> None:
        """Read the file, or fetch it first."""
        if self._was_read or self._is_sought:
            return
        if self._context.is_held(self.digest):
            # Its author may have submitted it here, outside the residency of the job.
            self._outbox.emit(ReadBlob(self.digest, is_start=True))
            self._is_sought = True
        elif self._is_over:
            return
        elif self.is_wanted():
            self._outbox.emit(FetchBlob(self.digest, self._sources(), self.bytes_max, self._job))
            self._is_sought = True
        else:  # check again: the operator's approval or the groups in the job's residency may change
            self._retry_at = now + RETRY.max_s

    def end(self) -> None:
        """The job is over: fetch the file no more, but go on giving it to others, who may need it for an export."""
        self._is_over, self._retry_at = True, NEVER

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Read the file as soon as it is here."""
        if digest == self.digest:
            self._is_sought = False
            self.seek(now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Try again after a growing pause."""
        if digest == self.digest and not self._was_read and not self._is_over:
            self._is_sought = False
            pause_s = RETRY.pause_s(self._tries)
            self._tries += 1
            self._retry_at = now + pause_s * self._rng.uniform(0.5, 1.0)

    def blob_read(self, digest: Digest, data: bytes, now: float) -> None:
        """Let other sites fetch the file, if it is one: a job must not open up another one's parameters."""
        if digest != self.digest or self._was_read:
            return
        self._was_read = True
        try:
            is_public = self.is_public(data)
        except Malformed:
            return  # every site refuses the job for that
        self._outbox.emit(Label(digest, self._job.residency, is_own=is_public))
        self._arrived(now)

    def woke(self, now: float) -> None:
        """Retry when due."""
        if now >= self._retry_at:
            self._retry_at = NEVER
            self.seek(now)

    def wake_at(self) -> float:
        """When the next try is due."""
        return self._retry_at


class CodeCopy(SubmittedCopy):
    """The job's own code; a job with a shipped recipe has none."""

    bytes_max = BUNDLE_BYTES_MAX

    @staticmethod
    def named(job: Job) -> bytes:
        """See ``SubmittedCopy``."""
        return job.code

    def is_public(self, data: bytes) -> bool:
        """See ``SubmittedCopy``."""
        parse_bundle(data)
        return True


class _NeededCopy(SubmittedCopy):
    """A file without which the code does not run, at some sites or at every one."""

    def is_wanted(self) -> bool:
        """Whether the job's code may run here and needs the file."""
        is_runnable = super().is_wanted() and self._context.may_run(self._job)
        return is_runnable and self.digest in self._context.needed(self._job)


class BaseCopy(_NeededCopy):
    """The fixed part of the job's model."""

    bytes_max = safetensors_header.FILE_BYTES_MAX

    @staticmethod
    def named(job: Job) -> bytes:
        """See ``SubmittedCopy``."""
        return job.base

    def is_public(self, data: bytes) -> bool:
        """Whether the file was not made by a job: parameters of another job must stay within that job's residency."""
        return not safetensors_header.parse_tensor_file(data).is_from_a_job


class StartCopy(_NeededCopy):
    """The job's first parameters."""

    bytes_max = safetensors_header.FILE_BYTES_MAX

    @staticmethod
    def named(job: Job) -> bytes:
        """See ``SubmittedCopy``."""
        return job.start

    def is_public(self, data: bytes) -> bool:
        """See ``SubmittedCopy``."""
        safetensors_header.check_start(data, self._job.residency)
        return True


class WheelsCopy(_NeededCopy):
    """The packages that the job's code brings."""

    bytes_max = WHEELS_BYTES_MAX

    @staticmethod
    def named(job: Job) -> bytes:
        """See ``SubmittedCopy``."""
        return job.wheels

    def is_public(self, data: bytes) -> bool:
        """See ``SubmittedCopy``."""
        if not data.startswith(ZIP):  # parameters begin with their length
            raise Malformed("the job's packages are not wheels")
        return True
