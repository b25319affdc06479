"""Tells other sites this site's load with each response, and reads theirs. Older releases send none and ignore it."""

import re

from aiohttp import web

from agent.foundation.ids import SiteId
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.site_eligibility import Eligibility
from agent.logic.serving.error_responses import OK
from agent.wire.gateway_control_messages import model_key

LOAD_HEADER = "Atoll-Load"
"""Requests that the model workers have or that wait for them, per slot."""
WAIT_HEADER = "Atoll-Wait-Ms"
"""Expected wait for the requested model, if it has a queue of its own."""
ADAPTER_LOAD_HEADER = "Atoll-Adapter-Load-Ms"
"""For an adapter: the time to load one of the same base into the engine; 0 if all of them are loaded."""
RUN_HEADER = "Atoll-Run"
"""The request's run time in microseconds, how many requests run at once, and ``RunTimes.report``."""
_RUN = re.compile(r"(\d{1,12});([1-9]\d{0,5});([^;]+)", re.ASCII)
AMOUNT_MAX = 1e9


async def add_load(state: SiteState, request: web.Request, response: web.StreamResponse) -> None:
    """Add the headers to a response for another site."""
    path = request.match_info
    response.headers.update(load_headers(state, path.get("model", ""), path.get("version", "")))


def load_headers(state: SiteState, model: str, version: str) -> dict[str, str]:
    """Return the headers of an answer to another site; ``version`` is empty if it has asked for none."""
    slots = state.slots
    headers = {LOAD_HEADER: f"{state.admission.in_flight / slots if slots else 0:.3f}"}
    if state.code.pools and version and (pool := state.code.pools.get(key := model_key(model, version))) is not None:
        headers[WAIT_HEADER] = str(pool.wait_us // 1000)
        view = state.router.view
        if (queue_key := view.queue_key(key)) != key:
            headers[ADAPTER_LOAD_HEADER] = str(view.adapter_load_us(queue_key) // 1000)
    return headers


def note_load(state: SiteState, site: SiteId, answer: PeerResponse, in_flight: int, key: bytes = b"") -> None:
    """Record what a site's answer reports.

    ``in_flight``: this site's other unanswered requests to that site. ``key``: the model that was asked for, if any.
    """
    if (load := _amount(answer, LOAD_HEADER)) is not None:
        state.site_latency.load_reported(site, load, in_flight, answer.begun_at)
    if key and (wait_ms := _amount(answer, WAIT_HEADER)) is not None:
        state.site_latency.wait_reported(site, key, wait_ms, answer.begun_at)
    if key and (load_ms := _amount(answer, ADAPTER_LOAD_HEADER)) is not None:
        state.router.adapters.reported(state.router.view.queue_key(key), site, round(1000 * load_ms), answer.begun_at)


def note_run(state: SiteState, candidate: Eligibility, key: bytes, answer: PeerResponse) -> float | None:
    """Record the run times that an answer reports, and return its own in milliseconds; None if it reports none."""
    if (found := _RUN.match(answer.headers.get(RUN_HEADER, ""))) is None:
        return None
    state.router.run_times_reported(candidate.site, key, found[3], int(found[2]), answer.begun_at)
    run_ms = int(found[1]) / 1000
    if answer.status == OK and (run_times := state.router.run_times.get(key)) is not None:
        run_times.answered(candidate, run_ms)
    return run_ms


def _amount(answer: PeerResponse, header: str) -> float | None:
    if (text := answer.headers.get(header)) is None:
        return None
    try:
        amount = float(text)
    except ValueError:
        return None
    return amount if 0 <= amount <= AMOUNT_MAX else None
