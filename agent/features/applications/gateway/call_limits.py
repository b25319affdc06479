"""Holds each call of a model's code to the token limits of the application that has asked that model.

The site of the code decides. The calls' tokens stay held there until the run ends, and are then billed with the request
by the site that the application has asked.
"""

import asyncio
from typing import Protocol

from agent.features.applications.gateway.permit import LimitPermit
from agent.features.applications.logic.limits.allowance import Allowance
from agent.gateway.core.limit_stage import CallRefusal
from agent.logic.serving.error_responses import OverLimit, error_body
from agent.wire.gateway_control_messages import KnownModel


class CallAdmission(Protocol):
    """The part of ``ApplicationLimits`` that calls use."""

    def admit_call(self, allowance: Allowance, model: KnownModel, spent: int) -> LimitPermit:
        """Begin a call, or raise ``OverLimit``."""

    def hold_for_calls(self, allowance: Allowance, tokens: int) -> None:
        """As ``Allowance.hold_for_calls``."""


class CallLimits:
    """The calls of one run."""

    def __init__(self, limits: CallAdmission, allowance: Allowance, caller: LimitPermit | None) -> None:
        """``caller``: what the run's own request holds, if it was admitted at this site."""
        self._limits = limits
        self._allowance = allowance
        self._caller = caller
        self._spent = 0
        self._is_closed = False
        self._awaited: set[LimitPermit] = set()
        """The running calls that end by themselves. A stream may wait for the code that reads it."""
        self._has_ended = asyncio.Event()
        self.refusal: CallRefusal | None = None
        """Set if a limit has refused the latest call, or one that the called model's code has made."""

    async def admit(self, model: KnownModel, *, is_stream: bool = False) -> LimitPermit:
        """Begin a call, or raise ``OverLimit``. ``finish`` must follow.

        Calls hold more than they take. So one that finds no room waits for those that the code makes beside it.
        """
        while True:
            try:
                permit = self._limits.admit_call(self._allowance, model, self._spent)
            except OverLimit as error:
                if not self._awaited:
                    self.refusal = CallRefusal(error_body(str(error), error.code), error.headers["Retry-After"])
                    raise
            else:
                if not is_stream:
                    self._awaited.add(permit)
                self.refusal = None
                return permit
            self._has_ended.clear()
            await self._has_ended.wait()

    def finish(self, permit: LimitPermit, tokens: int) -> None:
        """Hold a call's tokens in place of their estimate."""
        if self._is_closed:
            tokens = 0
        self._spent += tokens
        self._limits.hold_for_calls(self._allowance, tokens - (permit.tokens or 0))
        permit.tokens = None
        self._awaited.discard(permit)
        self._has_ended.set()
        if self._caller is not None:
            self._caller.release(tokens)

    def close(self) -> None:
        """Free what the run has held."""
        if not self._is_closed:
            self._is_closed = True
            self._limits.hold_for_calls(self._allowance, -self._spent)
