"""Notices that this site was revoked or replaced while it was away, so that nobody will get its usage.

No member sends it the trust log any more, so it can only go by their refusals. After a restart or a restore, it may
be out of their reach, so a file with its id remembers that.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.drivers.mesh.unreachable_reason import cause_of_refusal
from agent.drivers.system.state_files import replace_file
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.state_entries import StateFile
from agent.logic.identity.certificates import issuer_removed
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.usage_records import UsageSiteRevoked

LOOK_EVERY_S: Final = 2.0


class RevocationWatch:
    """Follows whether the members refuse this site, stores that, and tells the gateway."""

    def __init__(self, core: Core, post: Callable[[object], bool]) -> None:
        self._core = core
        self._post = post
        self._path = core.settings.state_dir / StateFile.SHUT_OUT
        self._is_shut_out = False
        self._stored = False

    async def load(self) -> None:
        """Read what the site knew before its restart."""
        with suppress(OSError):  # the members tell it again
            self._stored = await asyncio.to_thread(self._path.read_bytes) == self._core.site.me
        self._is_shut_out = self._stored

    def tell_gateway(self) -> None:
        """Send the present state; a new gateway needs it too."""
        self._post(UsageSiteRevoked(self._is_shut_out))

    async def keep_looking(self) -> None:
        """Run until cancelled."""
        while True:
            await sleep_until_tick(LOOK_EVERY_S)
            # One member's word is not enough while another still talks to this site.
            is_shut_out = (self._is_shut_out or self._is_refused()) and not self._is_answered()
            if is_shut_out != self._is_shut_out:
                self._is_shut_out = is_shut_out
                self.tell_gateway()
            if is_shut_out != self._stored:
                with suppress(OSError):  # a failing disk has a finding of its own
                    await asyncio.to_thread(self._store)

    def _store(self) -> None:
        if self._is_shut_out:
            replace_file(self._path, self._core.site.me)
        else:
            self._path.unlink(missing_ok=True)
        self._stored = self._is_shut_out

    def _is_refused(self) -> bool:
        renewable = issuer_removed(self._core.site.identity.issuer)
        refusals = (said for said in self._core.mesh.refusals.values() if renewable not in said)
        return any(cause_of_refusal(HTTPStatus.FORBIDDEN, said) is UnreachableReason.WE_REVOKED for said in refusals)

    def _is_answered(self) -> bool:
        """Members from before the restart count as alive until their probes have failed, so that is no proof."""
        swim = self._core.site.swim
        living = (member for member in swim.members().values() if member.state == "alive")
        return not swim.is_isolated and any(member.rtt_s is not None or member.is_relayed for member in living)
