"""What the core asks about the usage of applications."""

from agent.foundation.json_object import JsonObject


class UsageClosed(JsonObject):
    """How far a site that is being retired has got with its last usage."""

    is_busy: bool
    """Requests of applications are still under way."""
    is_handed_over: bool
    """Other sites have its usage, and the coordinators its counts of quotas."""
    keeps_answering: bool
    """Callers without an entry in the catalog have lately used its own models, which they may go on doing."""
