"""Which copies the sites take and keep. ``Fleet`` checks memory, pins and wire limits throughout."""

from dataclasses import replace

import pytest

from agent.features.demand.logic.demand import IN_USE_PER_S
from agent.wire.placement_messages import HostFound, NoHostFound, ReplicaClaims
from tests.simulation.placement_fleet import MB, Fleet, core, hub, model, tower


def test_an_application_that_misses_its_target_displaces_a_busier_one_for_good():
    fleet = Fleet([core(), tower(room_bytes=100 * MB)], batch=model(), urgent=model())
    fleet.ask("tower", "batch", 50)
    fleet.ask("tower", "urgent", 2, target_s=1.0)
    fleet.run(90)
    assert fleet.named["tower"].ready == {"batch"}
    assert fleet.explain("tower", "urgent").lacks_memory
    fleet.ask("tower", "urgent", 2, target_s=0.02)
    fleet.run(500)
    assert fleet.named["tower"].ready == {"urgent"}
    assert len(fleet.moves) == 3


def test_demand_is_referred_only_within_its_label():
    specs = [core(), hub("foreign", jurisdiction="US"), hub("domestic", rtt_s=0.03), tower(room_bytes=MB)]
    fleet = Fleet(specs, private=model())
    fleet.ask("tower", "private", 10, label=("EU",))
    fleet.run(40)
    assert fleet.copies("private") == {"core", "domestic"}
    assert "foreign" not in {receiver for _, receiver, _ in fleet.sent}


@pytest.mark.parametrize("jurisdiction", ["EU", "US"])
def test_only_a_coordinator_within_the_label_hears_the_rate_of_requests(jurisdiction):
    fleet = Fleet([core(jurisdiction=jurisdiction), tower()], private=model(replicas_max=2))
    fleet.ask("tower", "private", 50, label=("EU",))
    fleet.run(40)
    calls = [call for sender, _, call in fleet.sent if sender == "tower" and isinstance(call, ReplicaClaims)]
    rates = {claim.requests_per_s for call in calls for claim in call.claims}
    assert "tower" in fleet.copies("private")
    assert (rates == {IN_USE_PER_S}) == (jurisdiction == "US")


def test_a_metered_site_downloads_a_model_once_forwarding_has_cost_as_many_bytes():
    fleet = Fleet([core(), tower(is_metered=True)], busy=model(100 * MB))
    fleet.ask("tower", "busy", 100)  # a megabyte each second
    fleet.run(90)
    assert fleet.copies("busy") == {"core"}
    assert "metered" in fleet.explain("tower", "busy").reason
    fleet.run(20)
    assert "tower" in fleet.copies("busy")


def test_a_pinned_copy_stays_against_idleness_a_busier_model_and_replicas_max():
    terms = {"idle": model(replicas_max=1, idle_s=10), "busy": model()}
    fleet = Fleet([core(), tower(room_bytes=100 * MB)], **terms)
    fleet.named["tower"].pinned.add("idle")
    fleet.ask("tower", "busy", 50)
    fleet.ask("core", "idle", 50)
    fleet.run(60)
    fleet.ask("core", "idle", 0)
    fleet.run(60)
    assert fleet.copies("idle") == {"tower"}
    assert fleet.copies("busy") == {"core"}


def test_a_fleet_answers_for_more_models_than_fit_its_memory():
    terms = {f"model-{number}": model(replicas_min=0) for number in range(12)}
    fleet = Fleet([core(200 * MB), tower(room_bytes=100 * MB)], **terms)
    for name in [*terms, *terms]:
        fleet.ask("tower", name, 5)
        fleet.run(2)
        fleet.ask("tower", name, 0)
        fleet.run(6)
        assert fleet.copies(name)
        assert not fleet.gateways.waiting


@pytest.mark.parametrize(("per_s", "holders"), [(10, {"core"}), (60, {"core", "hub"})])
def test_only_an_overloaded_copy_gets_a_second_one_nearby(per_s, holders):
    fleet = Fleet([core(run_s=0.02), hub(rtt_s=0.005)], busy=model())
    fleet.ask("core", "busy", per_s)
    fleet.run(30)
    assert fleet.copies("busy") == holders


def test_a_slower_site_gives_its_copy_up_and_does_not_take_it_again():
    fleet = Fleet([core(run_s=0.005), tower(run_s=0.15)], heavy=model())
    fleet.ask("tower", "heavy", 3)
    fleet.run(300)
    reasons = [move.effect.reason for move in fleet.moves]
    assert reasons == ["it serves requests sooner", "another site responds sooner than this one"]


def test_a_hub_full_of_better_models_passes_demand_on_to_a_core():
    specs = [core(), hub("far", rtt_s=-0.05), hub(room_bytes=100 * MB, rtt_s=0.01), tower(room_bytes=MB, rtt_s=0.01)]
    fleet = Fleet(specs, better=model(), lesser=model(replicas_min=0))
    fleet.preload(fleet.named["far"], "lesser")
    fleet.preload(fleet.named["hub"], "better")
    fleet.ask("tower", "better", 100)
    fleet.ask("tower", "lesser", 3)
    fleet.run(60)
    assert fleet.copies("lesser") == {"far", "core"}


def test_idle_copies_go_except_for_replicas_min():
    fleet = Fleet([core(), tower()], kept=model(idle_s=30), optional=model(replicas_min=0, idle_s=30))
    for per_s, at_tower in (5, {"kept", "optional"}), (0, set()):
        fleet.ask("tower", "kept", per_s)
        fleet.ask("tower", "optional", per_s)
        fleet.run(40)
        assert fleet.named["tower"].ready == at_tower
    assert fleet.named["core"].ready == {"kept"}


def test_busy_models_that_do_not_fit_together_take_turns():
    names = ["ash", "birch", "pine", "spruce"]
    fleet = Fleet([core(room_bytes=30 * MB)], **dict.fromkeys(names, model(10 * MB, replicas_min=0)))
    for name in names:
        fleet.ask("core", name, 10)
    for _ in range(5):
        served = set()
        for _ in range(20):
            fleet.run(1)
            served |= fleet.named["core"].ready
        assert served == set(names)


def test_the_only_copy_moves_to_where_it_may_answer_all_requests_and_stays():
    fleet = Fleet([core(jurisdiction="US"), hub()], shared=model(replicas_max=1))
    fleet.ask("core", "shared", 20)
    fleet.run(30)
    fleet.ask("hub", "shared", 0.5, label=("EU",))
    fleet.run(30)
    for _ in range(30):
        fleet.run(5)
        assert fleet.copies("shared") == {"hub"}


def test_a_site_that_has_claimed_more_models_than_fit_leaves_the_rest_to_others_at_once():
    names = ["ash", "birch", "pine"]
    fleet = Fleet([core(), tower(room_bytes=MB)], **dict.fromkeys(names, model(MB, replicas_min=0, replicas_max=1)))
    for name in names:
        fleet.ask("tower", name, 10)
    fleet.run(6)
    assert all(len(fleet.copies(name)) == 1 for name in names)


def test_the_only_copy_goes_back_to_the_core_when_its_demand_has_ended():
    fleet = Fleet([core(), tower()], swell=model(replicas_max=1, idle_s=30))
    fleet.ask("tower", "swell", 10)
    fleet.run(60)
    assert fleet.copies("swell") == {"tower"}
    fleet.ask("tower", "swell", 0)
    for _ in range(90):
        fleet.run(1)
        assert any("swell" in site.ready for site in fleet.named.values())
    assert fleet.copies("swell") == {"core"}
    moves = len(fleet.moves)
    fleet.run(600)
    assert len(fleet.moves) == moves


@pytest.mark.parametrize(("core_has_room", "tier"), [(True, "edge"), (True, "core"), (False, "edge")])
def test_the_only_copy_makes_room_for_a_model_that_no_other_site_may_have(core_has_room, tier):
    terms = {"swell": model(replicas_max=1), "pump": model(replicas_min=0, replicas_max=1)}
    fleet = Fleet([core(), replace(tower(room_bytes=100 * MB), tier=tier)], **terms)
    fleet.named["core"].excluded.add("pump")
    fleet.ask("tower", "swell", 10)
    fleet.run(60)
    assert fleet.copies("swell") == {"tower"}
    if not core_has_room:
        fleet.named["core"].room_bytes = 0
    fleet.ask("tower", "pump", 2)
    fleet.run(40)
    assert fleet.named["tower"].ready == {"pump" if core_has_room else "swell"}
    assert ("leaves 0.0 MiB" in fleet.explain("tower", "pump").unplaced) != core_has_room


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("core_has_room", [True, False])
def test_a_request_waits_while_a_copy_that_has_just_come_is_handed_back(core_has_room, seed):
    terms = {"swell": model(replicas_max=1), "pump": model(replicas_min=0, replicas_max=1)}
    others = [core(), hub(room_bytes=0), tower("barn", rtt_s=0.2)]
    fleet = Fleet([*others, tower(room_bytes=100 * MB)], seed, **terms)
    for spec in others:
        fleet.named[spec.name].excluded.add("pump")
    fleet.ask("tower", "swell", 10)
    while fleet.copies("swell") != {"tower"} and fleet.now < 60:
        fleet.run(1)
    fleet.run(5)  # all sites hear of the move
    if not core_has_room:
        fleet.named["core"].room_bytes = 0
    told = []
    fleet.observers.append(lambda _, effect: told.append(effect))
    fleet.ask("tower", "pump", 2)
    fleet.run(30)
    assert fleet.named["tower"].ready == {"pump"}
    assert [move.site_name for move in fleet.moves[2:] if move.effect.model == "swell"] == [
        "core" if core_has_room else "barn",
        "tower",
    ]
    assert not [effect for effect in told if isinstance(effect, NoHostFound) and effect.is_final]


@pytest.mark.parametrize(("label_in_use", "verdict"), [(("EU",), NoHostFound), ((), HostFound)])
def test_a_check_knows_whether_the_only_copy_could_move_into_its_residency(label_in_use, verdict):
    fleet = Fleet([core(), tower(jurisdiction="US", room_bytes=0), hub(jurisdiction="US")], only=model(replicas_max=1))
    fleet.ask("core", "only", 5, label=label_in_use)
    fleet.run(30)
    told = []
    fleet.observers.append(lambda _, effect: told.append(effect))
    fleet.named["tower"].machine.searches.note_awaited("only", ("US",), fleet.now, is_check=True)
    fleet.run(4)
    final = [effect for effect in told if isinstance(effect, HostFound) or getattr(effect, "is_final", False)]
    assert [type(effect) for effect in final] == [verdict]
    assert fleet.copies("only") == {"core"}
