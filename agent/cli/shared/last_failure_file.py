"""Why the agent's last run failed, kept in a file beside its state, so that ``atoll doctor`` can say it."""

import json
from contextlib import suppress
from pathlib import Path

from agent.cli.shared.output import utc
from agent.config.settings import SiteSettings
from agent.drivers.system.clock import wall_s
from agent.drivers.system.state_files import BY_UMASK, read_owner, replace_file
from agent.foundation.errors import AtollError
from agent.foundation.state_entries import StateFile

BYTES_MAX = 4096


def keep_failure(settings: SiteSettings, error: AtollError) -> None:
    """Record why this run ends; errors of the disk are ignored."""
    text = ": ".join(part for part in (error.what, error.why) if part)[: BYTES_MAX // 4]
    with suppress(OSError):
        content = json.dumps({"at": wall_s(), "text": text}).encode()
        replace_file(_path(settings), content, mode=BY_UMASK, owner=read_owner(settings.state_dir))


def forget_failure(settings: SiteSettings) -> None:
    """Delete the record: the agent was stopped cleanly."""
    with suppress(OSError):
        _path(settings).unlink(missing_ok=True)


def read_failure(settings: SiteSettings) -> str:
    """When and why the last run failed; empty if it did not."""
    try:
        with _path(settings).open("rb") as file:
            value = json.loads(file.read(BYTES_MAX))
        return f"it failed at {utc(float(value['at']), with_seconds=True)}: {value['text']}"
    except (OSError, ValueError, KeyError, TypeError, OverflowError):
        return ""


def _path(settings: SiteSettings) -> Path:
    return settings.state_dir / StateFile.LAST_FAILURE
