"""Jobs of a billion parameters in real sizes and times: the sites train nearly all the time."""

from dataclasses import replace

import pytest

from agent.simulation.__main__ import main
from agent.simulation.busy.command import setting_for
from agent.simulation.busy.transfers import STALL_S
from agent.simulation.busy.world import BusyWorld
from agent.wire.mesh_calls import Notice, SumRange
from tests.effort import portion

TEN = replace(setting_for(10), rounds=3, lost_share=0.0)
SPEEDS = TEN.speeds
BUSY_MAX = TEN.round_seconds / (TEN.round_seconds + SPEEDS.load_s + SPEEDS.write_s)


def test_without_losses_sites_pause_only_to_load_and_write_and_send_two_small_updates():
    measured = BusyWorld(1, TEN).run()
    assert measured.violations == []
    assert measured.busy == measured.counted == pytest.approx(BUSY_MAX, abs=0.002)
    assert measured.sent_most == pytest.approx(2 * 0.129 * 9 / 10, abs=0.002)


def test_whole_files_keep_the_sites_waiting():
    measured = BusyWorld(1, replace(setting_for(4, is_plain=True), rounds=1, lost_share=0.0)).run()
    least_s = 3 * TEN.model_bytes / TEN.link_bytes_per_s
    assert measured.round_s > TEN.round_seconds + least_s, "the aggregator's link takes three updates"
    assert measured.busy == pytest.approx(TEN.round_seconds / measured.round_s, abs=0.01)


class LosesAnOwner(BusyWorld):
    """In the second measured round, a site falls silent when its parts begin to travel."""

    has_lost = False

    def _ask(self, site, effect):
        message = effect.message
        if isinstance(message, SumRange) and message.round == 4 and not self.has_lost:
            self.has_lost = True
            self.lose(self.sites[self.index[effect.site]])
        super()._ask(site, effect)


def test_a_site_that_is_lost_in_the_exchange_and_comes_back_holds_up_no_other():
    measured = LosesAnOwner(1, replace(TEN, rounds=4, away_s=(200.0, 200.0))).run()
    assert (measured.violations, measured.lost, measured.epochs) == ([], 1, 1)
    assert measured.busy_once_caught_up > BUSY_MAX - 0.01
    assert measured.counted < measured.busy < measured.busy_once_caught_up


class LosesAnOwnerOfTheResult(BusyWorld):
    """An owner falls silent when the sites begin to fetch the result of round 4."""

    lost_at = committed_at = None

    def _ask(self, site, effect):
        message = effect.message
        if isinstance(message, Notice) and message.result and message.result.round == 4 and self.lost_at is None:
            self.lost_at = self.network.now
            owner = next(part.site for part in message.result.ranges if part.site != site.id)
            self.lose(self.sites[self.index[owner]])
        if isinstance(message, Notice) and message.round == 4 and self.committed_at is None:
            self.committed_at = self.network.now
        super()._ask(site, effect)


def test_a_range_comes_from_other_sites_as_soon_as_its_owner_is_known_to_be_gone():
    world = LosesAnOwnerOfTheResult(1, TEN)
    assert world.run().violations == []
    assert world.committed_at - world.lost_at < STALL_S + SPEEDS.apply_s, "the fetch has not had to time out"


def test_twenty_sites_of_which_some_are_lost_train_95_percent_of_the_time():
    for seed in range(1, 1 + portion(5)):
        measured = BusyWorld(seed, replace(setting_for(20), rounds=portion(20, 4))).run()
        assert (measured.violations, measured.lost > 0) == ([], True)
        assert measured.busy >= 0.95


def test_the_command_prints_the_share(capsys):
    assert main(["busy", "--sites", "3", "--runs", "1", "--rounds", "1", "--lost", "0"]) == 0
    assert "sites train 97." in capsys.readouterr().out
