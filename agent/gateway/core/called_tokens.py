"""Adds up the tokens of the models that code calls for one request.

The code's own answers carry the sum, so it reaches the site that the application has asked, and counts once there.
"""

from dataclasses import replace

from agent.serving.shared_memory_doorbell import RunStats


class CalledTokens:
    """The tokens of one run's calls."""

    def __init__(self) -> None:
        self._calls: dict[int, RunStats] = {}
        """By the number of the call. The request's deadline limits how many there are."""

    def note(self, number: int, ran: RunStats) -> None:
        """Take the latest figures of a call, which include its earlier ones."""
        if ran.is_text:
            self._calls[number] = ran

    def add_to(self, ran: RunStats) -> RunStats:
        """Return the figures of the code's run with the tokens so far."""
        if not self._calls:
            return ran
        calls = self._calls.values()
        return replace(
            ran,
            prompt_tokens=sum(call.prompt_tokens for call in calls),
            cached_tokens=sum(call.cached_tokens for call in calls),
            answer_tokens=sum(call.answer_tokens for call in calls),
            is_estimate=any(call.is_estimate for call in calls),
        )
