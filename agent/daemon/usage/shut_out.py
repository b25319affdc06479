"""Notices that this site was revoked or replaced while it was away, so that nobody will get its usage.

No member sends it the trust log any more, so it can only go by their refusals.
"""

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import living_names
from agent.drivers.mesh.unreachable_reason import cause_of_refusal
from agent.identity.certificates import issuer_removed
from agent.site.unreachable_reason_codes import UnreachableReason
from agent.wire.usage_records import UsageShutOut

LOOK_EVERY_S: Final = 2.0


async def keep_gateway_told(core: Core, post: Callable[[object], bool]) -> None:
    """Run until cancelled. The news is repeated, because the gateway may have restarted."""
    was_shut_out = False
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        is_shut_out = _is_shut_out(core)
        if (is_shut_out or was_shut_out) and post(UsageShutOut(is_shut_out)):
            was_shut_out = is_shut_out


def _is_shut_out(core: Core) -> bool:
    """One member's word is not enough while another still talks to this site."""
    renewable = issuer_removed(core.site.identity.issuer)
    refusals = (said for said in core.mesh.refusals.values() if renewable not in said)
    is_revoked = any(cause_of_refusal(HTTPStatus.FORBIDDEN, said) is UnreachableReason.WE_REVOKED for said in refusals)
    return is_revoked and (core.site.swim.is_isolated or not living_names(core.site))
