"""Holds each call of a model's code to the token limits of the application that has asked that model.

The site of the code decides. The calls' tokens stay held there until the run ends, and are then billed with the request
by the site that the application has asked.
"""

from typing import NamedTuple

from agent.gateway.core.application_limits import ApplicationLimits, Permit
from agent.limits.allowance import Allowance
from agent.serving.error_responses import OverLimit, error_body
from agent.wire.gateway_control_messages import KnownModel


class CallRefusal(NamedTuple):
    """The response to a call that is beyond a limit."""

    body: bytes
    retry_after: str | None


class CallLimits:
    """The calls of one run."""

    def __init__(self, limits: ApplicationLimits, allowance: Allowance, caller: Permit | None) -> None:
        """``caller``: what the run's own request holds, if it was admitted at this site."""
        self._limits = limits
        self._allowance = allowance
        self._caller = caller
        self._spent = 0
        self._is_closed = False
        self.refusal: CallRefusal | None = None
        """Set if a limit has refused the latest call, or one that the called model's code has made."""

    def admit(self, model: KnownModel) -> Permit:
        """Begin a call, or raise ``OverLimit``. ``finish`` must follow."""
        try:
            permit = self._limits.admit_call(self._allowance, model, self._spent)
        except OverLimit as error:
            self.refusal = CallRefusal(error_body(str(error), error.code), error.headers["Retry-After"])
            raise
        self.refusal = None
        return permit

    def finish(self, permit: Permit, tokens: int) -> None:
        """Hold a call's tokens in place of their estimate."""
        if self._is_closed:
            tokens = 0
        self._spent += tokens
        self._limits.hold_for_calls(self._allowance, tokens - (permit.tokens or 0))
        permit.tokens = None
        if self._caller is not None:
            self._caller.release(tokens)

    def close(self) -> None:
        """Free what the run has held."""
        if not self._is_closed:
            self._is_closed = True
            self._limits.hold_for_calls(self._allowance, -self._spent)
