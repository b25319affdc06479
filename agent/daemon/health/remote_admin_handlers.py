"""Answers to the questions that only admins may ask a site: its state, log and settings."""

import asyncio
from collections.abc import Mapping
from typing import Any

from agent.config.settings import SiteSettings
from agent.config.shown_settings import shown_settings
from agent.daemon.api.data_provenance import RECIPIENT, Answerer, Origins, answer_with
from agent.daemon.health.doctor import AdminDoctor
from agent.daemon.health.status import AdminStatus
from agent.drivers.telemetry.recent_log import READ_MAX, read_recent, withheld_until
from agent.foundation.errors import UsageError
from agent.wire.answers.health import Checks, Log
from agent.wire.answers.status import Status
from agent.wire.limits import ANSWER_BYTES_MAX
from agent.wire.question_types import Settings
from agent.wire.questions import DOCTOR, LOG, SETTINGS, STATUS

LINES = 100
"""Number of log records if the question names none."""
ANSWER_SHARE = 0.9
"""Share of an answer's size that the records may take; the rest is for the JSON around them."""


class AdminQuestions:
    """Reads this site for an admin."""

    def __init__(self, settings: SiteSettings, status: AdminStatus, doctor: AdminDoctor, origins: Origins) -> None:
        """``origins``: of the inputs that the log tells of."""
        self._origins = origins
        self._settings, self._status, self._doctor = settings, status, doctor

    def reconfigure(self, settings: SiteSettings) -> None:
        """Show these settings from now on."""
        self._settings = settings

    def questions(self) -> list[Answerer]:
        """The questions that this module answers."""
        return [
            answer_with(STATUS, self._show_status),
            answer_with(DOCTOR, self._run_checks),
            answer_with(LOG, self._read_log),
            answer_with(SETTINGS, self._show_settings),
        ]

    async def _show_status(self, _: Mapping[str, Any], by: str) -> Status:  # noqa: ARG002 - the same for all
        return await self._status.status()

    async def _run_checks(self, _: Mapping[str, Any], by: str) -> Checks:  # noqa: ARG002 - the same for all
        return Checks(checks=await self._doctor.doctor())

    async def _read_log(self, arguments: Mapping[str, Any], _: str) -> Log:
        """``lines``, ``since`` (Unix seconds) and ``after`` -> ``records``, and ``after`` for newer ones."""
        lines = arguments.get("lines", LINES)
        since, after = arguments.get("since", 0.0), arguments.get("after", "")
        if type(lines) is not int or not 0 < lines <= READ_MAX:
            raise UsageError(f"lines: expected a number from 1 to {READ_MAX}")
        if type(since) not in (int, float) or not isinstance(after, str):
            raise UsageError("since: expected Unix seconds; after: that of the last response")
        records, mark = await asyncio.to_thread(
            read_recent,
            self._settings.recent_log,
            lines,
            since=since,
            after=after,
            bytes_max=round(ANSWER_SHARE * ANSWER_BYTES_MAX),
            recipient=RECIPIENT.get(),
            origins=self._origins(),
        )
        until = await asyncio.to_thread(withheld_until, self._settings.recent_log, RECIPIENT.get(), self._origins())
        return Log(records=records, after=mark, is_withheld=until > since)

    async def _show_settings(self, _: Mapping[str, Any], by: str) -> Settings:  # noqa: ARG002 - the same for all
        return Settings(settings=shown_settings(self._settings))
