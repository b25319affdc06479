"""Makes a running or paused job longer.

An admin signs the job's document again with an ``extension``, and the committee writes that into the register. Only the
register counts. So an extension and the last round are decided in one order, and a new aggregator goes on with the
longer job even if it lacks the document. An older command drops the field when it pauses the job, which shortens
nothing.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from agent.foundation.backoff import Backoff
from agent.foundation.errors import Refused
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register import Committed, Outcome, Register
from agent.logic.federation.state.job_register_transitions import JobValue, extend
from agent.wire.catalog_documents import NO_EXTENSION, Job, JobLength

TURN_S = 1.0
"""The aggregator proposes at once, and the committee's members one after the other, so that they rarely collide."""
RETRY = Backoff(first_s=1.0, max_s=60.0)
NAMED_MAX = 5


def why_fixed(job: Job) -> str:
    """Say why the job's number of rounds cannot change; empty if it can."""
    if job.privacy.epsilon:
        return "its noise was chosen so that its rounds spend exactly its epsilon"
    if job.repeat:
        return "the rounds of a continuous training job are those of each cycle"
    if job.trees:
        return "its forest has room only for the trees of its rounds"
    return "it only evaluates" if job.evaluate_only else ""


def check_extension(job: Job, older_sites: Sequence[str] = ()) -> None:
    """Check that the job can have its ``extension``. ``older_sites``: those within its residency that know of none.

    Raises:
        Refused: it cannot.
    """
    if why := why_fixed(job):
        raise Refused(f"job {job.id} cannot be extended", why=why, mend="submit a new job")
    if job.extension.passes and not job.passes:
        raise Refused(
            f"job {job.id} does not end after a number of epochs",
            why="only a job with a shared dataset and epochs in its file does",
            mend="extend it with --rounds",
        )
    if older_sites:
        named = ", ".join(older_sites[:NAMED_MAX]) + " and others" * (len(older_sites) > NAMED_MAX)
        raise Refused(
            f"job {job.id} cannot be extended yet",
            why=f"an older Atoll, which cannot follow an extended job, runs at {named}",
            mend=f'upgrade it, or when the job has finished, submit a new one with start = "{job.id}"',
        )


class Extension:
    """Brings the extension of a job's document into its register."""

    def __init__(self, env: JobEnv, register: Register, adopt: Callable[[JobValue, float], None]) -> None:
        """``adopt`` takes every value that is seen here."""
        self._job, self._me, self._outbox, _ = env
        self._register, self._adopt = register, adopt
        self._missing = NO_EXTENSION
        """What the register lacks."""
        self._may_propose = self._is_under_way = False
        self._due_at = NEVER
        self._tries = 0

    def follow(self, wanted: JobLength, value: JobValue, now: float, *, is_aggregator: bool) -> None:
        """Note the document's extension and the newest committed value."""
        if why_fixed(self._job):  # no Atoll writes such a document, but a submitter can sign one
            return
        wanted = wanted if self._job.passes else replace(wanted, passes=0)
        self._may_propose = is_aggregator or self._register.is_held_here
        if value.state != "running" or value.extension.longest(wanted) == value.extension:
            self._missing, self._due_at = NO_EXTENSION, NEVER
        elif wanted != self._missing:
            members = self._register.members
            turn = 0 if is_aggregator else 1 + (members.index(self._me) if self._me in members else len(members))
            self._missing, self._tries = wanted, 0
            self._due_at = now + turn * TURN_S
            self.woke(now)

    def woke(self, now: float) -> None:
        """Propose the extension when due. Other sites only read, because nobody tells them while the job is paused."""
        if now < self.wake_at():
            return
        self._is_under_way = True
        if self._may_propose:
            self._register.change(extend(self._missing, self._outbox.operation()), now, self._settled)
        else:
            self._register.read(now, self._settled)

    def _settled(self, outcome: Outcome, now: float) -> None:
        self._is_under_way = False
        if self._missing != NO_EXTENSION:
            self._due_at = now + RETRY.pause_s(self._tries)
            self._tries += 1
        if isinstance(outcome, Committed) and outcome.value is not None:
            self._adopt(outcome.value, now)

    def wake_at(self) -> float:
        """When the next try is due."""
        return NEVER if self._is_under_way else self._due_at
