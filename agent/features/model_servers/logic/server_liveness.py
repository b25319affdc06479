"""Tells a frozen model server from one that is writing a long answer.

While a request waits in silence, its server gets *liveness probes*: requests for its list of models, one at a time. Any
response is a sign of life, whatever its status, and so is a token or an answer for any request. A server without a sign
of life for ``FROZEN_S`` is frozen.

Some servers handle one HTTP request at a time, and list nothing until the answer is written. So silence counts only at
a server that is known to be *concurrent*: by its software, or because it has responded to a probe during an answer.

Pure: time (monotonic seconds) is passed in.
"""

import math
from dataclasses import dataclass
from typing import Final

FROZEN_S: Final = 60.0
"""A loaded vLLM can take 40 s to respond to a health check (vllm-project/vllm, pull request 38157)."""
PROBE_EVERY_S: Final = 5.0
MARGIN_S: Final = 1.0
"""A response shows concurrency only if it takes less than this, and the answer takes this much before and after it."""
BETWEEN_ANSWERS_S: Final = 0.1
"""A probe so close to the end of a request may have been handled between two answers."""


@dataclass(slots=True)
class ServerLiveness:
    """What the probes of one server have shown."""

    is_concurrent: bool = False
    frozen_at: float = -math.inf
    """When it was last found frozen."""
    _silent_since: float = math.inf
    """Finite while a probe is unanswered."""
    _probed_at: float = -math.inf
    _responded_at: float = -math.inf
    _request_ended_at: float = -math.inf
    _is_between_answers: bool = False
    """Whether the latest probe has met the end of a request."""

    def take_probe(self, now: float) -> bool:
        """Return whether a probe is due. If so, the caller sends it, and must call ``end_probe``."""
        if self._silent_since < math.inf or now < self._responded_at + PROBE_EVERY_S:
            return False
        self._silent_since = now
        self._probed_at = now
        self._is_between_answers = now < self._request_ended_at + BETWEEN_ANSWERS_S
        return True

    def end_probe(self, now: float) -> None:
        """Note that the server has responded, or that no request waits for it any more."""
        self._responded_at = now
        self._silent_since = math.inf

    def note_request_ended(self, now: float) -> None:
        """Note that the server has one request less. It may have responded to a probe only because of that."""
        self._request_ended_at = now
        if self._silent_since < math.inf or now < self._responded_at + BETWEEN_ANSWERS_S:
            self._is_between_answers = True

    def note_writing(self, begun_at: float, now: float) -> None:
        """Note that the server still has a request for a whole answer, which it got at ``begun_at``."""
        is_quick = self._probed_at <= self._responded_at < self._probed_at + MARGIN_S
        is_during_answer = begun_at + MARGIN_S <= self._probed_at and self._responded_at + MARGIN_S <= now
        if is_quick and is_during_answer and not self._is_between_answers:
            self.is_concurrent = True

    def check(self, progress_at: float, limit_s: float, now: float) -> None:
        """Set ``frozen_at`` if there was no sign of life for ``limit_s``; ``progress_at``: its latest token."""
        if self.is_concurrent and now >= max(self._silent_since, progress_at, self.frozen_at) + limit_s:
            self.frozen_at = now
