"""Measures how much power the machine has left for models."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from agent.drivers.hardware.power_meters import PowerReader, why_unknown
from agent.drivers.system.clock import monotonic_s
from agent.logic.hardware.free_power import FreePower
from agent.logic.site.site_events_and_effects import PowerMeasured

EVERY_S = 5.0

_log = logging.getLogger("atoll.hardware")


async def follow_power(
    supply_w: float,
    feed: Callable[[PowerMeasured], object],
    root: Path = Path("/"),
    gpus_w: Callable[[], float] = float,
) -> None:
    """Report the free power every ``EVERY_S``; does nothing if the operator has not set the supply.

    Args:
        supply_w: power that the machine may draw, in watts; 0 = not set.
        feed: passes events to the site.
        root: of the file system; a recorded tree in tests.
        gpus_w: see ``PowerReader``.
    """
    reader, free = PowerReader(root, gpus_w), FreePower(supply_w)
    if supply_w and (why := why_unknown(root)):
        _log.warning(
            "models that ask for power are not served: %s (systemd/tmpfiles.d/atoll.conf lets the"
            " service read the counters)",
            why,
        )
    while supply_w:
        draw_w = await asyncio.to_thread(reader.draw_w, monotonic_s())
        if free.drawn(draw_w, monotonic_s()):
            feed(PowerMeasured(free.free_w))
        await asyncio.sleep(EVERY_S)
