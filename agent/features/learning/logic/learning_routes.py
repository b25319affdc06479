"""The learning worker's routes, declared once for the worker and for the processes that call it."""

from enum import Enum
from typing import Final, Literal

REQUESTS_PATH: Final = "/requests"
"""The gateway posts ``TappedRequests`` here."""
FEEDBACK_PATH: Final = "/feedback"
"""The gateway posts an application's labels here."""
DRIFT_PATH: Final = "/drift/{name}"
"""The control process gets the histories of a data set's drift and quality here."""
REVIEW_PATH: Final = "/review/{name}"
"""The control process gets a comparison's disputed cases here, and posts a person's verdict."""
ALARMS_PATH: Final = "/alarms/{name}"
"""The control process gets ``{"alarms": [TaughtAlarm]}`` here, for a trainer."""
ERASE_PATH: Final = "/erase"
"""The control process posts the keys of the fleet's erasures here."""
REPEAT_PATH: Final = "/repeat"
"""The control process posts the journal of erasures here, for the samples that are locked."""
EXPIRE_PATH: Final = "/expire"
"""A post deletes the old samples of data sets that have left the settings."""
HOLD_PATH: Final = "/hold"
"""A post puts the requests that wait in memory on disk, before the site stops."""


class SampleRoute(Enum):
    """A route of the admin API that the control process records and passes on. Neither starts without all of them."""

    LIST = "GET", "", "labeller"
    """``?labeller=L&skip=N``: some samples; by default those without a label.

    ``?labelled_after=NEXT``: all labelled samples, page by page from 0.
    """
    PICTURE = "GET", "/pictures/{id}", "labeller"
    """A sample's picture; ``?preview=small`` or ``large``: as a JPEG for another site."""
    LABELS = "POST", "/labels", "labeller"
    """``{"labels": {ID: LABEL}}`` from a person, or with ``"is_import"`` from a tool."""
    KEYS = "GET", "/keys", None
    """``?column=C&after=NEXT``: rows as ``[KEYS, ROWS, *ADDRESS]``; by default the keys are request ids.

    An address is application, request, digest and row.
    """
    FEEDBACK = "POST", "/feedback", None
    """``{"labels": [[*ADDRESS, LINE, LABEL]]}`` from a table, in order."""
    READINGS = "GET", "/readings", None
    """``?after=NEXT``: what a log may label, as ``[DEVICE, TIME, ID, *ADDRESS]``; only waiting readings have an id.

    ``?source=PATTERN``: only of these sources. ``sources`` has the page's pairs of device and source.
    """
    PERIODS = "POST", "/periods", None
    """``{"periods": [[DEVICE, START, END, LABEL]], "source": PATTERN}``: a log, for the readings that come later."""
    SETTLE = "POST", "/settle", None
    """``{"ids": [ID], "until": TIME}``: the log is complete up to that time, so these become samples now."""
    FORGET = "POST", "/forget", "admin"
    """Takes the conditions of ``atoll dataset forget``."""
    RELEASE = "POST", "/release", None
    """Unlocks restored samples; until then only ``FORGET`` works."""

    def __init__(self, method: str, ending: str, role: Literal["labeller", "admin"] | None) -> None:
        """``role``: the lowest that may use it in the web UI; None: only the admin socket serves it."""
        self.method = method
        self.path = "/1/samples/{name}" + ending
        self.role = role
