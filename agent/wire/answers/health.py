"""The findings of the doctor, the log, and commands for the site as a whole."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class CheckRow(JsonObject):
    """The result of one check."""

    check: str
    ok: bool
    evidence: str
    mend: str
    result: str = ""
    """A ``CheckResult``. Earlier releases do not tell it."""


class Checks(JsonObject):
    """``GET /1/doctor``, the question ``doctor``, and ``atoll doctor --json``."""

    checks: Sequence[CheckRow]


class LogRecord(JsonObject):
    """One record; ``at`` is a Unix time."""

    at: float
    process: str
    level: str
    name: str = ""
    text: str


class Log(JsonObject):
    """Records of the site's recent log, oldest first."""

    records: list[LogRecord]
    after: str
    """The mark with which to ask for newer ones."""
    is_withheld: bool = False


class Draining(JsonObject):
    """Whether the site drains from now on, and whether that outlasts a restart."""

    draining: bool
    is_kept: bool = False


class Done(JsonObject):
    """An answer that only says that the site has acted."""
