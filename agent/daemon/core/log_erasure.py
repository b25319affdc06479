"""Empties the logs in which the rows of a data set may stand.

Code can print a row in any form, so a log is emptied and not searched. Any model may have been called with the row.
"""

import os
from collections.abc import Collection
from contextlib import suppress

from agent.config.settings import SiteSettings
from agent.drivers.processes.job_logs import KEPT
from agent.drivers.telemetry.recent_log import forget_quotes
from agent.foundation.valid_name_patterns import JOB_ID


def empty_logs(settings: SiteSettings, spared_jobs: Collection[str] = ()) -> None:
    """Empty the logs of all models, and of the other jobs. Blocks, and raises ``OSError``."""
    logs = [*settings.model_logs_dir.glob("*.log")]
    logs += [log for log in (settings.jobs_dir / KEPT).glob("*.log") if log.stem not in spared_jobs]
    for folder in settings.jobs_dir.glob("*/"):
        if JOB_ID.fullmatch(folder.name) and folder.name not in spared_jobs:
            logs += folder.glob("*.log")
    for log in logs:
        with suppress(FileNotFoundError):
            os.truncate(log, 0)  # a process may have it open
    forget_quotes(settings.recent_log)
