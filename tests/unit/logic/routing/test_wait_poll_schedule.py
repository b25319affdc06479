"""A site polls the queues of a few sites, and only while it forwards texts in a large cluster."""

from dataclasses import replace

import pytest
from test_router import ANYWHERE, NEAR, router_of

from agent.logic.routing.text_length import TextLength
from agent.logic.routing.wait_poll_schedule import PAUSE_S, POLLED, POLLS_MAX, WANTED_S

TEXT = replace(ANYWHERE, text=TextLength())


def after_forwarding(sites, request):
    router = router_of(*sites)
    router.forwarding(request, (eligibility for eligibility, _ in router.candidates(request, {}, 0.0)), 0.0)
    return router.polls


def test_the_best_candidates_are_polled_one_call_at_a_time_for_a_while() -> None:
    polls = after_forwarding(NEAR, TEXT)
    first, *others = polls.due(0.0)
    assert len(others) == POLLED - 1
    polls.ended(*first, 0.1)
    assert polls.due(0.2) == []
    assert polls.due(0.1 + PAUSE_S) == [first]
    polls.ended(*first, 2.0)
    assert polls.due(WANTED_S) == []


@pytest.mark.parametrize(
    ("sites", "request_"),
    [(NEAR, ANYWHERE), (NEAR[:5], TEXT), ([replace(remote, is_metered=True) for remote in NEAR], TEXT)],
)
def test_other_models_small_clusters_and_metered_links_get_no_polls(sites, request_) -> None:
    assert after_forwarding(sites, request_).due(0.0) == []


def test_the_number_of_polls_is_limited() -> None:
    polls = router_of().polls
    for remote in NEAR:
        polls.want(remote.site, TEXT.model, 0.0)
    assert len(polls.due(0.0)) == POLLS_MAX
