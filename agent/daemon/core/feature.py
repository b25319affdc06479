"""Wires what every site needs: the wall clock, systemd's watchdog, and questions to other sites."""

import logging

from agent.daemon.api import site_questions
from agent.daemon.api.data_provenance import answer_with, no_data, open_to_members
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.reachability import clock_check
from agent.daemon.core.state_machine_driver import Driver
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.garbage_collection import keep_collecting_garbage
from agent.drivers.system.ticks import sleep_until_tick
from agent.logic.site.site_events_and_effects import WallClock
from agent.wire.questions import HOLDINGS

WALL_CHECK_S = 1.0
"""How often the difference between the monotonic and the wall clock is measured."""
WALL_STEP_S = 0.5
"""A larger change is reported to the site at once, a smaller one every ``WALL_REPORT_S``."""
WALL_REPORT_S = 30.0


def wire_core(core: Core) -> Feature:
    """The core's own routes, tasks and metrics."""
    return Feature(
        routes=[*site_questions.routes(core.questions), *core.holdings.routes()],
        questions=[answer_with(HOLDINGS, core.holdings.answer)],
        checks=[no_data(lambda: [clock_check(core.site)])],
        tasks=[
            lambda: _follow_clocks(core.driver),
            core.lifecycle.watchdog,
            keep_collecting_garbage,
            lambda: core.last_run.follow_members(core.site.swim),
        ],
        metrics=[open_to_members(core.driver.lag.render)],
        reconfigure=[lambda settings: logging.getLogger().setLevel(settings.log.level.upper())],
    )


async def _follow_clocks(driver: Driver) -> None:
    reported_s, reported_at = 0.0, -WALL_REPORT_S
    while True:
        now = monotonic_s()
        offset_s = wall_s() - now
        if abs(offset_s - reported_s) > WALL_STEP_S or now - reported_at >= WALL_REPORT_S:
            reported_s, reported_at = offset_s, now
            driver.feed(WallClock(offset_s))
        await sleep_until_tick(WALL_CHECK_S)
