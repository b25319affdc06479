"""Offers an update to the aggregator until the aggregator accepts it.

Rule: the reply ``collected`` promises nothing. An update is offered again to the next aggregator, and for the next
round, as long as it is not known to be counted. The pause before each retry grows, and starts anew when the register
has moved.
"""

from collections.abc import Callable

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import Outbox
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.mesh_calls import Offer, OfferReply, Reply

OFFER_TIMEOUT_S = 5.0
RETRY = Backoff(first_s=0.5, max_s=8.0)


class OfferListener(Struct):
    """Callbacks of ``UpdateOffer``."""

    collect: Callable[[SiteId, Offer, float], OfferReply]
    """Takes an offer here, if this site is the aggregator itself."""
    refresh: Callable[[float], None]
    """Reads the register, which may have moved if the aggregator did not take the update or did not answer. (The watch
    finds out whether the aggregator is gone.)"""


class UpdateOffer:
    """Offers one update after the other; one call at a time."""

    def __init__(
        self, me: SiteId, outbox: Outbox, listener: OfferListener, again: Callable[[JobValue, float], None]
    ) -> None:
        """``again`` is called to decide once more what to offer."""
        self._me, self._outbox, self._listener, self._again = me, outbox, listener, again
        self._value: JobValue | None = None
        self._taken: tuple[int, int, Digest] | None = None
        self._refused: tuple[object, Digest] | None = None
        """The register's progress and the update that was refused at that point; it is not offered again at once."""
        self._is_asking = self.is_over = False
        self._again_at = NEVER
        self._pause_s = RETRY.first_s

    def follow(self, value: JobValue) -> None:
        """The register is known to hold ``value``."""
        if self._value is None or self._value.progress != value.progress:
            self._pause_s = RETRY.first_s
        self._value = value

    def end(self) -> None:
        """Nothing more is offered."""
        self.is_over, self._again_at = True, NEVER

    def is_taken(self, update: Digest, value: JobValue) -> bool:
        """Whether the aggregator has said, in this epoch and round, that it has the update."""
        return self._taken == (value.epoch, value.round, update)

    def forget(self) -> None:
        """Offer the next update even if it has the bytes of one that the aggregator has taken."""
        self._taken = None

    def retry(self, now: float) -> None:
        """Call ``again`` after a pause."""
        self._again_at = now + self._pause_s
        self._pause_s = RETRY.next_s(self._pause_s)

    def offer(self, offer: Offer, now: float) -> None:
        """Offer the update to the present aggregator, unless it has it, is being asked, or just refused it."""
        value = self._value
        assert value is not None, "what is offered follows from the register"
        key = (value.progress, offer.update)
        was_just_refused = self._refused == key and now < self._again_at
        if self._is_asking or self.is_taken(offer.update, value) or was_just_refused:
            return
        if value.aggregator == self._me:
            # No need to read the register: this site is the aggregator.
            if self._listener.collect(self._me, offer, now).outcome == "collected":
                self._taken = (value.epoch, value.round, offer.update)
            else:
                self._refused = key
                self.retry(now)
            return
        self._is_asking = True

        def answered(reply: Reply | None, at: float) -> None:
            self._is_asking = False
            if isinstance(reply, OfferReply) and reply.outcome == "collected":
                self._taken = (value.epoch, value.round, offer.update)
            if not self.is_over:
                self._answered(offer.update, value, at)

        self._outbox.ask(value.aggregator, offer, OFFER_TIMEOUT_S, answered)

    def _answered(self, update: Digest, value: JobValue, at: float) -> None:
        if not self.is_taken(update, value):
            self._refused = (value.progress, update)
            self.retry(at)
            self._listener.refresh(at)
        elif self._value is not None and self._value.progress != value.progress:
            self._again(self._value, at)  # another aggregator by now, or another round

    def woke(self, now: float) -> None:
        """Call ``again`` when due."""
        if now >= self._again_at:
            self._again_at, self._refused = NEVER, None
            if self._value is not None:
                self._again(self._value, now)

    def wake_at(self) -> float:
        """When a retry is due."""
        return self._again_at
