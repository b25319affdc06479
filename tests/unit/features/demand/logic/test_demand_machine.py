"""One machine, fed by hand."""

import random

import pytest

from agent.features.demand.logic.events import Answered, Called, EvictReplica, LoadReplica, Respond, Send
from agent.features.demand.logic.explanation import explain
from agent.foundation.state_machine_interface import Woke
from agent.wire import placement_messages as wire
from tests.simulation.placement_fleet import MB, Fleet, check_wire_limits, core, hub, model, tower

MODELS = ("first", "second", "third", "unknown")
LABELS = ((), (), ("EU",), ("US",), wire.ONLY_HERE)
COUNTS = (0, 1, 30, 2**63 - 1)
AMOUNTS = (0.0, 5e-324, 0.04, 4.0, wire.AMOUNT_MAX)
BOOLEANS = (False, True)


def draw_call(pick, sites):
    name = pick(MODELS)
    stage = pick(["wanted", "awaited", "arriving", "ready"])
    referral = wire.Referral(name, pick(LABELS), pick(COUNTS), pick(AMOUNTS), pick(AMOUNTS), pick(BOOLEANS))
    claim = wire.Claim(name, stage, pick(AMOUNTS), pick(AMOUNTS), pick(BOOLEANS), pick(BOOLEANS), pick([None, *sites]))
    rows = pick(range(3))
    wanted = wire.ReplicaRequest(name, pick(BOOLEANS), pick(BOOLEANS))
    return pick([wire.DemandReferred((referral,) * rows), wire.ReplicaClaims((claim,) * rows), wanted])


def draw_reply(pick):
    answer = wire.ReplicaReply(pick(["accepted", "later", "never", "full"]), "x" * wire.REASON_CHARS_MAX)
    verdicts = wire.ClaimVerdicts((pick(["yes", "wait", "no"]),) * pick(range(3)))
    return pick([None, answer, verdicts, wire.ModelsDeclined(MODELS)])


def draw_counts(pick):
    counts = wire.ModelCounts(pick(MODELS), pick(LABELS), pick(COUNTS), pick(COUNTS), is_awaited=pick(BOOLEANS))
    return wire.DemandCounted(pick(AMOUNTS), (counts,))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("site_name", ["core", "hub", "tower"])
def test_extreme_but_valid_messages_get_valid_answers(seed, site_name):
    pick = random.Random(seed).choice
    terms = {"first": model(replicas_max=1), "second": model(replicas_min=0), "third": model(replicas_min=2)}
    fleet = Fleet([core(), hub(room_bytes=100 * MB), tower(room_bytes=100 * MB)], **terms)
    site = fleet.named[site_name]
    others = [other for other in fleet.sites if other != site.me]
    unanswered = []
    now = 0.0
    for number in range(600):
        now += pick([0.0, 0.0, 0.1, 2.0, 30.0]) if number % 200 else 1e7
        event = pick([Woke(), draw_counts(pick), Called(number, pick(others), draw_call(pick, others))])
        if unanswered and pick(BOOLEANS):
            event = Answered(unanswered.pop(pick(range(len(unanswered)))), draw_reply(pick))
        effects = site.machine.step(event, now)
        assert sum(isinstance(effect, Respond) for effect in effects) == isinstance(event, Called)
        for effect in effects:
            match effect:
                case Send():
                    unanswered.append(effect)
                    check_wire_limits(effect.message)
                case Respond():
                    check_wire_limits(effect.reply)
                case LoadReplica():
                    site.ready.add(effect.model)
                case EvictReplica():
                    site.ready.remove(effect.model)
                case _:
                    check_wire_limits(effect)
        explain(site.machine, site, pick(MODELS), now)


def test_claims_for_many_models_are_split_into_messages_that_fit():
    terms = {f"model-{number}": model(MB) for number in range(wire.ROWS_MAX + 1)}
    machine = Fleet([core(), tower()], **terms).named["tower"].machine
    machine.adopt(terms, 0.0)
    assert [len(sent.message.claims) for sent in machine.step(Woke(), 0.0)] == [wire.ROWS_MAX, 1]


def test_a_site_that_is_excluded_gives_up_even_the_last_copy_at_once():
    site = Fleet([core()], only=model()).named["core"]
    site.excluded.add("only")
    assert site.machine.step(Woke(), 0.0) == [EvictReplica("only", "the deployment does not select it")]


def test_a_site_whose_memory_shrinks_gives_up_its_least_useful_copy():
    fleet = Fleet([core(), tower()], busy=model(), quiet=model())
    fleet.ask("tower", "busy", 20)
    fleet.ask("tower", "quiet", 3)
    fleet.run(30)
    site = fleet.named["tower"]
    site.room_bytes = 100 * MB
    assert site.machine.step(Woke(), 32.0) == [EvictReplica("quiet", "this site has too little memory for it")]
