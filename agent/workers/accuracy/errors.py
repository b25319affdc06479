"""The errors of a measurement."""

from agent.foundation.errors import UsageError


class Unmeasurable(UsageError):
    """The model, the data and the rollout's settings do not fit together.

    The message is shown, so it must not contain a cell.
    """


class RowFailed(UsageError):
    """The model has answered one row with an error. The text may have cells, and goes to the model's log only."""
