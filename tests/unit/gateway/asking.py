"""Asks a gateway's request path as its protocols do."""

from agent.gateway.core.inference_dataclasses import Run
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.requests.model_attempts import try_versions
from agent.logic.routing.decisions.attempt_log import Attempt, Reason, RunHere


async def ask(inference, request, *, pieces=None, wants_last_only=False):
    """Return the last answer of any version. With the list ``pieces``, ask for a stream, and append each answer."""

    async def take(piece):
        pieces.append(piece)

    async def respond(asked, outcome):
        if pieces is not None:
            pieces.append(last := await inference.stream(asked, outcome, take))
        else:
            last = await (inference.last_answer if wants_last_only else inference.answer)(asked, outcome)
        outcome.answered(last)
        return last

    return await try_versions(inference._state, request, RequestOutcome(), respond)


def run_of(request):
    """Return the request's first run at this site."""
    return Run(request, Attempt(RunHere(may_queue=True), Reason.NEXT, 0.0), [])
