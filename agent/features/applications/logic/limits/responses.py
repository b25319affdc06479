"""Tells an application about its limits, with the headers and error codes that OpenAI's clients know."""

import math
from datetime import datetime

from agent.features.applications.logic.limits.allowance import Allowance, Refusal
from agent.features.applications.logic.limits.meter import Meter
from agent.features.applications.logic.limits.terms import MINUTE_S, QUOTAS, find_end, format_limit
from agent.logic.serving.error_responses import OverLimit, QuotaUsedUp, ShareUsedUp

_REQUEST_HEADERS = ("x-ratelimit-limit-requests", "x-ratelimit-remaining-requests", "x-ratelimit-reset-requests")
_TOKEN_HEADERS = ("x-ratelimit-limit-tokens", "x-ratelimit-remaining-tokens", "x-ratelimit-reset-tokens")


def write_headers(allowance: Allowance, now: float, refusing: Meter | None = None) -> dict[str, str]:
    """Return ``x-ratelimit-*`` for requests and for tokens, each of the rate or quota that has the least left.

    The limit that is ``refusing`` the request has nothing left for this site, whatever other sites may still have.
    """
    nearest: dict[bool, tuple[float, Meter]] = {}
    """By ``counts_tokens``, with what is left."""
    for meter in allowance.meters.values():
        if not meter.counts_places:
            left = meter.left
            if meter.counts_tokens not in nearest or left < nearest[meter.counts_tokens][0]:
                nearest[meter.counts_tokens] = left, meter
    if refusing is not None and not refusing.counts_places:
        nearest[refusing.counts_tokens] = 0, refusing

    headers = {}
    for left, meter in nearest.values():
        if meter.is_rate:
            reset_s = meter.used * MINUTE_S / meter.size
        else:
            reset_s = find_end(meter.limit, meter.period, allowance.zone) - allowance.clock_offset_s - now
        size_name, left_name, reset_name = _TOKEN_HEADERS if meter.counts_tokens else _REQUEST_HEADERS
        headers[size_name] = f"{meter.size}"
        headers[left_name] = f"{int(left)}" if left > 0 else "0"
        headers[reset_name] = f"{math.ceil(reset_s)}s" if reset_s > 0 else "0s"
    return headers


def make_error(allowance: Allowance, refusal: Refusal, now: float) -> OverLimit:
    """Return the error for a refused request."""
    who = f"application {allowance.application!r}"
    limit = format_limit(refusal.limit, refusal.size)
    wait_s = max(1, math.ceil(refusal.retry_after_s))
    meter = allowance.meters[refusal.limit]
    headers = write_headers(allowance, now, meter) | {"Retry-After": str(wait_s)}
    if refusal.is_used_up:
        renewal = datetime.fromtimestamp(find_end(meter.limit, meter.period, allowance.zone), allowance.zone)
        return QuotaUsedUp(
            f"{who} has used up its quota of {limit}",
            mend=f"wait until {renewal:%Y-%m-%d %H:%M} {allowance.zone}, or ask the operator to raise it",
            headers=headers | {"x-should-retry": "false"},
        )
    if refusal.is_cut_off:
        return ShareUsedUp(
            f"this site is cut off, and has used its share of the {limit} of {who}",
            mend=f"ask another site, or try again in {wait_s} s",
            headers=headers,
        )
    what = f"{who} has reached its limit of {limit}"
    if refusal.limit in QUOTAS or meter.left >= 1 or (meter.counts_tokens and meter.size - meter.used >= 1):
        what = f"the rest of the {limit} of {who} is held for running requests or other sites"
    return OverLimit(what, mend=f"try again in {wait_s} s", headers=headers)
