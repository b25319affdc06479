"""The errors of a measurement."""

from agent.foundation.errors import UsageError


class Unmeasurable(UsageError):
    """The model, the data and the rollout's settings do not fit together. The text is shown, so it has no cell."""


class RowFailed(UsageError):
    """The model has answered one row with an error. The text may have cells, and goes to the model's log only."""
