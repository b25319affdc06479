"""Tells the site that has forwarded a request what the answer's status does not: its usage, and an error inside it.

The report is a header of an ordinary response, or part of each frame of a stream.
"""

import re
from functools import lru_cache
from typing import Final

from agent.logic.serving.called_models import CALLED_MAX, CalledModel
from agent.logic.serving.shared_memory_doorbell import NOT_RUN, SERVER_BYTES_MAX, RunStats
from agent.wire.limits import NAME_CHARS_MAX

OUTCOME_HEADER: Final = "Atoll-Outcome"
"""In a response, the report. In a request, it says that the sender can read frames with reports."""
_REPORT: Final = re.compile(
    r"(\d{1,10});(\d{1,10});(\d{1,10});(\d{1,10});([01]);(0|[45]\d\d);([^;]*);?([^;]*)", re.ASCII
)
_NAME: Final = rf"[ -~]{{0,{NAME_CHARS_MAX}}}"
_CALLED: Final = re.compile(rf"{_NAME},{_NAME},(0|[45]\d\d)(,\d{{1,12}}){{8}}", re.ASCII)
"""The fields of a ``CalledModel``. No name of a model or a site has a separator."""
_NOT_IN_NAMES: Final = re.compile(r"[^ -~]|;")


def write_report(ran: RunStats) -> str:
    """Return the report, in ASCII; it is empty if the model has not run."""
    if not (ran.is_text or ran.called):
        return f"{ran.compute_us};0;0;0;0;0;" if ran.compute_us else ""
    tokens = f"{ran.prompt_tokens};{ran.cached_tokens};{ran.answer_tokens};{ran.is_estimate:d}"
    report = f"{ran.compute_us};{tokens};{ran.error_status};{_spell_name(ran.server)}"
    if ran.called:
        report += ";" + "|".join(",".join(map(str, entry)) for entry in ran.called)
    return report


def read_report(report: str | None) -> RunStats:
    """Return what a site has reported; ``NOT_RUN`` if there is no valid report. Further fields are ignored."""
    found = _REPORT.match(report) if report else None
    if found is None:
        return NOT_RUN
    return RunStats(
        compute_us=int(found[1]),
        prompt_tokens=int(found[2]),
        cached_tokens=int(found[3]),
        answer_tokens=int(found[4]),
        is_estimate=found[5] == "1",
        error_status=int(found[6]),
        server=found[7][:SERVER_BYTES_MAX],
        called=_read_called(found[8]) if found[8] else (),
    )


def _read_called(text: str) -> tuple[CalledModel, ...]:
    called = []
    for entry in text.split("|")[:CALLED_MAX]:
        if entry.count(",") == len(CalledModel._fields) - 1 and _CALLED.fullmatch(entry):
            model, site, *numbers = entry.split(",")
            called.append(CalledModel(model, site, *map(int, numbers)))
    return tuple(called)


@lru_cache  # every token has a report
def _spell_name(server: str) -> str:
    return _NOT_IN_NAMES.sub("?", server[:SERVER_BYTES_MAX])
