"""The order in which sites are asked for a copy."""

from agent.features.demand.logic.host_search import HostSearch
from agent.wire.placement_messages import ReplicaReply


def run_round(search, answers):
    search.begin_round(list(answers))
    asked = []
    while search.is_in_round:
        sent = search.ask()
        asked.append((sent.site, sent.message.may_evict))
        search.answered(answers[sent.site], 0.0)
    return asked


def test_sites_are_asked_for_free_memory_before_any_is_asked_to_evict():
    search = HostSearch("model", 0.0, is_awaited=True)
    asked = run_round(search, {b"full": ReplicaReply("later"), b"silent": None, b"small": ReplicaReply("never")})
    assert asked == [(b"full", False), (b"silent", False), (b"small", False), (b"full", True)]
    assert not search.is_hopeless


def test_a_search_is_hopeless_only_after_every_site_has_refused():
    search = HostSearch("model", 0.0, is_awaited=True)
    answers = {bytes([number]): ReplicaReply("never") for number in range(50)}
    asked = run_round(search, answers)
    assert not search.is_hopeless
    asked += run_round(search, answers)
    assert search.is_hopeless
    assert {site for site, _ in asked} == answers.keys()
