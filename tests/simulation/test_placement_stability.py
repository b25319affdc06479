"""Copies stop moving when moves gain nothing."""

import pytest

from tests.simulation.placement_fleet import MB, Fleet, core, hub, model, tower


@pytest.mark.parametrize("region", [[tower(room_bytes=100 * MB)], [hub(room_bytes=100 * MB), tower(room_bytes=MB)]])
def test_alternating_bursts_do_not_swap_two_models_for_ever(region):
    fleet = Fleet([core(), *region], first=model(), second=model())
    for burst in range(30):
        fleet.ask("tower", "first", 5 * (burst % 2))
        fleet.ask("tower", "second", 5 * (1 - burst % 2))
        fleet.run(40)
    assert len(fleet.moves) > 2
    assert fleet.moves[-1].at < fleet.now / 2


@pytest.mark.parametrize("per_s", [0.3, 5])
def test_equally_busy_models_do_not_take_turns_at_a_hub(per_s):
    fleet = Fleet([core(), hub(room_bytes=100 * MB), tower(room_bytes=MB)], first=model(), second=model())
    fleet.ask("tower", "first", per_s)
    fleet.ask("tower", "second", per_s)
    fleet.run(900)
    assert len(fleet.moves) == 1


@pytest.mark.parametrize("per_s", [0.3, 5])
def test_equally_busy_sites_do_not_take_turns_with_the_only_copy(per_s):
    fleet = Fleet([core(), tower()], only=model(replicas_max=1))
    fleet.ask("core", "only", per_s)
    fleet.ask("tower", "only", per_s)
    fleet.run(900)
    (without,) = fleet.named.keys() - fleet.copies("only")
    assert "replicas_max" in fleet.explain(without, "only").reason
    assert len(fleet.moves) <= 2  # while few requests are known, chance may move it once


def test_a_last_copy_with_a_request_now_and_then_is_not_evicted_again_and_again():
    fleet = Fleet([core(100 * MB), tower(room_bytes=100 * MB)], busy=model(), rare=model(replicas_min=0))
    fleet.ask("tower", "rare", 0.1)
    fleet.ask("tower", "busy", 5)
    fleet.run(1500)
    assert fleet.copies("rare") == {"tower"}
    assert len(fleet.moves) <= 15


def test_alternating_bursts_at_two_sites_do_not_move_the_only_copy_for_ever():
    fleet = Fleet([core(), tower()], only=model(replicas_max=1))
    for burst in range(30):
        fleet.ask("core", "only", 5 * (burst % 2))
        fleet.ask("tower", "only", 5 * (1 - burst % 2))
        fleet.run(40)
    assert len(fleet.moves) > 2
    assert fleet.moves[-1].at < fleet.now / 2
