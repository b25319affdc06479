"""The answer of ``atoll alert test``."""

from agent.foundation.json_object import JsonObject


class ChannelResult(JsonObject):
    """What has come of the test message on one channel. ``DeliveryResult`` explains the keys after ``to``."""

    channel: str
    """``webhook``, ``mail`` or ``receiver NAME``."""
    to: str
    is_delivered: bool
    problem: str
    mend: str
    retry_after_s: float = 0.0
    is_rejected: bool = False


class ChannelResults(JsonObject):
    """A result for each channel."""

    results: list[ChannelResult]
