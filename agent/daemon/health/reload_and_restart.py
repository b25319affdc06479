"""The questions ``reload`` and ``restart``, and what status and doctor say of settings that wait for a restart."""

import asyncio
import logging
from collections.abc import Iterator, Mapping
from typing import Any

from agent.daemon.api.data_provenance import Answerer, answer_with
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.lifecycle import Lifecycle
from agent.daemon.core.reloading import Reloading
from agent.daemon.core.restart import require_startable
from agent.daemon.core.site_names import NAMED_MAX
from agent.daemon.health.commands import STOP_GRACE_S
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Busy, ConfigError, Refused, UsageError
from agent.logic.site.site import Site
from agent.wire.question_types import Reloaded, Restarting
from agent.wire.questions import RELOAD, RESTART

_log = logging.getLogger("atoll.questions")


class ReloadAndRestart:
    """Brings changed settings into effect, for the operator or an admin at another site."""

    def __init__(self, site: Site, reloading: Reloading, lifecycle: Lifecycle) -> None:
        self._site, self._reloading, self._lifecycle = site, reloading, lifecycle

    def checks(self) -> Iterator[Finding]:
        """Settings that wait for a restart are no alert, because the restart is the operator's own plan."""
        if waiting := waiting_for_restart(self._reloading.needs_restart):
            remedy = f"atoll restart {self._site.identity.claims.name}"
            yield Finding("restart", "advice", waiting, remedy, readers=~Audience.ALERTS)
        if self._site.settings.maintenance.windows:
            yield Finding("maintenance", "ok", self._why_outside_window() or "a maintenance window is open", "")

    def questions(self) -> list[Answerer]:
        """The questions that this module answers."""
        return [answer_with(RELOAD, self._reload), answer_with(RESTART, self._restart)]

    async def _reload(self, _: Mapping[str, Any], by: str) -> Reloaded:
        """Reload the settings; answers with ``applied`` and ``needs_restart``, as in ``Outcome``."""
        _log.info("the settings are read again for %s", by)
        try:
            outcome = await self._reloading.reload()
        except ConfigError as error:
            raise _refusal("the settings stay as they were", error) from None
        waiting = waiting_for_restart(outcome.needs_restart)
        self._lifecycle.notifier.status(waiting or "the settings are in effect")
        return Reloaded(applied=outcome.applied, needs_restart=outcome.needs_restart)

    async def _restart(self, arguments: Mapping[str, Any], by: str) -> Restarting:
        """Restart, optionally with ``force`` or ``now``; answers with this run's ``boot_epoch``, and then stops."""
        is_forced = arguments.get("force", False)
        if not isinstance(is_forced, bool):
            raise UsageError("force: expected true or false")
        try:
            wanted = await asyncio.to_thread(self._reloading.read)
            await asyncio.to_thread(require_startable, self._reloading.running, wanted)
        except ConfigError as error:
            raise _refusal("the site would not start again", error) from None
        if self._lifecycle.is_stopping:
            raise Busy("the site is stopping already", mend="ask again when it is back")
        if not is_forced:
            if arguments.get("now") is not True and (why := self._why_outside_window()):
                raise Refused(why, mend="restart it then, or add --now")
            self._require_dispensable()
        _log.info("restarted by %s", by)
        asyncio.get_running_loop().call_later(STOP_GRACE_S, self._lifecycle.restart)
        return Restarting(boot_epoch=self._site.swim.record.boot_epoch)

    def _why_outside_window(self) -> str:
        closed = self._site.settings.maintenance.closed_until(wall_s())
        return f"the site's next maintenance window begins on {closed.local}" if closed else ""

    def _require_dispensable(self) -> None:
        if self._site.upgrade.is_under_way:
            raise Refused(
                "the site is being upgraded", mend="wait until `atoll upgrade status` shows it as done, or add --force"
            )
        if models := served_only_here(self._site):
            raise Refused(
                f"no other site serves {_listed(models)} now",
                why="requests that other sites pass on would have to wait for it",
                mend="have another site serve it first, or add --force",
            )


def is_needed_by_others(site: Site) -> bool:
    """Whether this site is the only server of a model, or the only home of another site."""
    homes = (member.record.homes for member in site.swim.members().values() if member.state == "alive")
    return (site.me,) in homes or bool(served_only_here(site))


def served_only_here(site: Site) -> list[str]:
    """Return the model versions that this site serves and no other available member does; none if it is alone."""
    others = [member for member in site.swim.members().values() if member.state in ("alive", "suspect")]
    if not others or site.is_draining:
        return []
    able = [member for member in others if member.state == member.record.status == "alive"]
    return [
        f"{item.version.name}:{item.version.version}"
        for key, item in site.site_models.items.items()
        if item.stage == "ready" and not any(key in member.ready for member in able)
    ]


def waiting_for_restart(keys: tuple[str, ...]) -> str:
    """A sentence for the operator; empty without keys."""
    return f"changed settings need a restart: {', '.join(keys)}" if keys else ""


def _listed(names: list[str]) -> str:
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


def _refusal(what: str, error: ConfigError) -> Refused:
    why = ": ".join(part for part in (error.what, error.why) if part)
    return Refused(what, why=why, mend=error.mend)
