"""Which site coordinates an application."""

from agent.logic.membership.coordinator_choice import COORDINATORS_MAX, Candidate, CoordinatorChoice

APPLICATIONS = [f"app-{number}" for number in range(100)]


def choose(hubs, dead=(), *, sees_half=True):
    candidates = [Candidate((number not in hubs,), bytes([number]), number not in dead) for number in range(50)]
    choice = CoordinatorChoice(candidates, sees_half=sees_half)
    return [choice.choose(name)[0] for name in APPLICATIONS]


def test_only_a_few_of_the_best_sites_coordinate():
    assert set(choose({30, 40})) == {30, 40}
    assert len(set(choose(range(50)))) == COORDINATORS_MAX


def test_the_loss_of_a_coordinator_moves_only_its_applications():
    pairs = zip(choose(range(20)), choose(range(20), dead={3}), strict=True)
    assert {before for before, after in pairs if before != after} == {3}


def test_other_sites_replace_the_last_hub_only_if_they_hear_half_of_the_fleet():
    assert 30 not in choose({30}, dead={30})
    assert set(choose({30}, dead={30}, sees_half=False)) == {30}
