"""Finds out what models have done for a request whose client has left.

No answer carries these figures, because leaving cancels the work at once. So each cancelled attempt leaves a way to
ask for them: a run waits for its worker's last message, and a forward asks the other site.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

from agent.foundation.frozen_struct import Struct
from agent.gateway.core.called_tokens import CalledTokens, describe_call
from agent.logic.serving.called_models import CalledModel, add_calls
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, RunStats

STOPPING_S_MAX: Final = 10.0
"""A model's code may not notice that it was cancelled. After this time, its run is unmeasured."""
UNWINDING_S: Final = 0.05
"""Attempts in other tasks end a few turns of the loop after their request."""


class SpentUsage(NamedTuple):
    """Tokens and compute time."""

    ran: RunStats = NOT_RUN
    is_partial: bool = False
    """More may have been done, for which there is not even an estimate."""

    @property
    def size(self) -> tuple[int, int, bool]:
        """Orders the attempts at one request by how far they have got."""
        ran = self.ran
        return ran.prompt_tokens + ran.cached_tokens + ran.answer_tokens, ran.compute_us, self.is_partial


UNKNOWN: Final = SpentUsage(is_partial=True)


class StoppedAttempt(Struct):
    """A run or a forward that was cancelled. It holds no content."""

    request_id: str
    """Each part of a divided request has its own, and so has each call of another model."""
    model: str
    site: str
    stopped_s: float
    ask: Callable[[], Awaitable[SpentUsage]]
    called_model: str = ""
    """Set for a call by the code of ``model``. Only its tokens are added to its caller's, and not its time."""


async def wait_for_run(
    end: "asyncio.Future[RunStats] | None", known: RunStats, called: CalledTokens | None
) -> SpentUsage:
    """Return what a run has used. ``end``: None if no worker has it; ``known``: from its latest answer."""
    ran = known
    is_partial = False
    if end is not None:
        await asyncio.wait({end}, timeout=STOPPING_S_MAX)
        is_partial = not end.done()
        if end.done():
            ran = end.result()
    is_partial |= bool(ran.server) and not ran.answer_tokens  # a model server tells nothing of an unfinished answer
    return SpentUsage(ran if called is None else called.add_to(ran), is_partial)


async def add_up(attempts: Iterable[StoppedAttempt]) -> SpentUsage:
    """Return the sum of a request's parts and calls. Of several attempts at one, only the furthest counts."""
    asked = list(attempts)
    answers = await asyncio.gather(*(attempt.ask() for attempt in asked))
    furthest: dict[str, SpentUsage] = {}
    called: dict[str, tuple[CalledModel, ...]] = {}
    for attempt, spent in zip(asked, answers, strict=True):
        if spent.size >= furthest.get(attempt.request_id, spent).size:
            furthest[attempt.request_id] = spent
            called[attempt.request_id] = spent.ran.called
            if attempt.called_model:
                own, *inner = describe_call(attempt.called_model, attempt.site, spent.ran)
                called[attempt.request_id] = (own._replace(unmeasured=0), *inner)  # its request is marked instead
    calls = {attempt.request_id for attempt in asked if attempt.called_model}
    runs = [spent.ran for spent in furthest.values()]
    total = RunStats(
        prompt_tokens=sum(ran.prompt_tokens for ran in runs),
        cached_tokens=sum(ran.cached_tokens for ran in runs),
        answer_tokens=sum(ran.answer_tokens for ran in runs),
        is_estimate=any(ran.is_estimate for ran in runs),
        compute_us=sum(spent.ran.compute_us for name, spent in furthest.items() if name not in calls),
        called=add_calls(entry for entries in called.values() for entry in entries),
    )
    return SpentUsage(total, any(spent.is_partial for spent in furthest.values()))
