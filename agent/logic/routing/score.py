"""Predicted completion time of a request at each eligible site; the earliest wins.

completion = round trip (measured, else estimated from coordinates) + queue + run time of the model at that
site. Requests that this site has sent there and that are unanswered count as queue, because its load was
heard some time ago. A suspect member comes last: it may be dead.
"""

import math

from agent.foundation.read_only_dataclass import read_only
from agent.logic.routing.site_eligibility import Eligibility
from agent.logic.serving.admission import SERVICE_US_UNKNOWN
from agent.wire.gateway_control_messages import PeerLoad

QUEUE_AT_FULL = 8
"""Queue length assumed at load 1; the default number of slots."""
LOAD_FADE_S, LOAD_FADE_S_MAX = 1.0, 30.0
"""A reported queue fades in the time that it needs to drain, within these limits.

It must fade, because a site that is avoided sends no new reports.
"""
REMEMBERED_S = 20.0
"""Older reports and measurements count for nothing. After a long stall, fading alone would take minutes."""
TEXTS_AT_ONCE = 4
"""Requests that a language model answers together; each one more delays the others a little."""
SUSPECT_PENALTY_MS = 1000.0
"""Longer than any round trip, so that a suspect member is chosen only if no other site is left."""


@read_only
class Prediction:
    """Parts of a site's predicted completion time, milliseconds."""

    rtt_ms: float
    queue_ms: float
    service_ms: float
    penalty_ms: float

    @property
    def total_ms(self) -> float:
        """The score; smaller is better."""
        return self.rtt_ms + self.queue_ms + self.service_ms + self.penalty_ms

    @property
    def idle_ms(self) -> float:
        """Completion time with an empty queue."""
        return self.rtt_ms + self.service_ms


def predict(site: Eligibility, *, local_wait_ms: float, in_flight: int, heard: PeerLoad | None = None) -> Prediction:
    """Predict the completion time at one site.

    Args:
        site: the site and its typical run time.
        local_wait_ms: expected wait in this site's own queue.
        in_flight: unanswered requests from here to that site.
        heard: what that site has said about the model's queue; with age it fades into what the view says.
    """
    service_ms = (site.service_us or SERVICE_US_UNKNOWN) / 1000
    if site.remote is None:
        return Prediction(0.0, local_wait_ms + (site.wait_us or 0) / 1000, service_ms, 0.0)
    full_queue_ms = QUEUE_AT_FULL * (site.quickest_us / 1000 or service_ms)
    if site.wait_us is None:
        wait_ms = site.remote.load * full_queue_ms
        own_ms = site.own_wait_ms if site.quickest_us else in_flight * service_ms
    else:
        wait_ms, own_ms = site.wait_us / 1000, in_flight * service_ms / TEXTS_AT_ONCE
    if heard is not None and heard.age_s < REMEMBERED_S and (heard.key or site.wait_us is None):
        heard_ms = heard.amount if heard.key else heard.amount * full_queue_ms
        fade_s = min(max(heard_ms / 1000, LOAD_FADE_S), LOAD_FADE_S_MAX)
        wait_ms += (heard_ms - wait_ms) * math.exp(-heard.age_s / fade_s)
    penalty_ms = SUSPECT_PENALTY_MS if site.remote.status == "suspect" else 0.0
    return Prediction(site.remote.rtt_ms, wait_ms + own_ms, service_ms, penalty_ms)
