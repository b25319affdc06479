"""Conversations return to the server that has read them."""

import heapq
import random
from collections import Counter

import pytest

from agent.features.model_servers.logic import server_prefixes
from agent.features.model_servers.logic.server_choice import ServerChoice
from agent.features.model_servers.logic.server_prefixes import ServerPrefixes, find_prefixes
from agent.logic.serving.request_endings import Ending


def rack(places=4):
    choice = ServerChoice(places)
    choice.configure("abcd")
    for server in "abcd":
        choice.checked(server, "")
    return choice


def prefixes(*texts, application="shop"):
    return find_prefixes(application, {"messages": [{"role": "user", "content": text} for text in texts]})


@pytest.mark.parametrize("system", ["", "s" * 8000], ids=["own", "shared"])
@pytest.mark.parametrize("at_once", [1, 8, 16])
def test_four_servers_read_little_twice_and_share_the_work(system, at_once):
    rng = random.Random(1)
    choice = rack()
    waiting = [(system, f"{number:<2000}") for number in range(48)]
    places = {server: [0.0] * 4 for server in "abcd"}
    running = []
    read = set()
    requests = Counter()
    now = 0.0
    while waiting or running:
        while waiting and len(running) < at_once:
            texts = waiting.pop(0)
            turn = choice.take((), now, prefixes=prefixes(*texts))
            requests[turn.host] += 1
            read |= {(turn.host, texts[: end + 1]) for end in range(len(texts))}
            ends_at = max(now, places[turn.host][0]) + rng.uniform(0.5, 1.5)
            heapq.heapreplace(places[turn.host], ends_at)
            heapq.heappush(running, (ends_at, texts, turn))
        now, texts, turn = heapq.heappop(running)
        choice.give_back(turn, Ending.ANSWERED, now)
        if len(texts) < 9:
            waiting.append((*texts, "t" * 500))
    needed = sum(len(texts[-1]) for texts in {texts for _, texts in read})
    assert sum(len(texts[-1]) for _, texts in read) <= 1.2 * needed
    assert max(requests.values()) <= requests.total() / 3


def test_a_conversation_does_not_wait_for_its_server_while_the_others_are_idle():
    choice = rack(places=1)
    first = choice.take((), 0, prefixes=prefixes("x" * 5000))
    assert choice.take((), 1, prefixes=prefixes("x" * 5000, "more")).host != first.host


def test_a_conversation_stays_with_the_server_that_took_it_over():
    choice = rack()
    failed = choice.take((), 0, prefixes=prefixes("x" * 500))
    choice.give_back(failed, Ending.OVERLOADED, 1)
    second = choice.take((failed,), 1, prefixes=prefixes("x" * 500))
    assert choice.take((), 2, prefixes=prefixes("x" * 500, "more")).host == second.host != failed.host
    choice.checked(second.host, "it is down")
    assert choice.take((), 3, prefixes=prefixes("x" * 500, "more", "again")).host != second.host


def test_only_the_same_application_finds_a_prompt_and_old_ones_are_forgotten(monkeypatch):
    monkeypatch.setattr(server_prefixes, "PREFIXES_MAX", 1)
    known = ServerPrefixes()
    known.add(prefixes("x" * 500), "a", "ab")
    assert [*known.find(prefixes("x" * 500)).known_bytes] == ["a"]
    assert not known.find(prefixes("x" * 500, application="bank")).known_bytes
    known.add(prefixes("y" * 500), "a", "ab")
    assert not known.find(prefixes("x" * 500)).known_bytes


def test_a_completion_has_prefixes_and_an_embedding_has_none():
    (first,) = find_prefixes("shop", {"prompt": "x" * 500})
    assert first in find_prefixes("shop", {"prompt": "x" * 500 + "\nmore"})
    assert find_prefixes("shop", {"input": "x" * 500}) == find_prefixes("shop", {"messages": 5}) == []


@pytest.mark.parametrize(("filled_by", "waits"), [("shop", True), ("bank", False)])
def test_a_conversation_does_not_wait_behind_a_neighbour(filled_by, waits):
    choice = rack(places=1)
    first = choice.take((), 0, "shop", prefixes=prefixes("x" * 5000))
    choice.give_back(first, Ending.ANSWERED, 1)
    others = [choice.take((), 2, filled_by) for _ in range(4)]
    choice.give_back(others[0], Ending.ANSWERED, 3)
    assert (choice.take((), 4, "shop", prefixes=prefixes("x" * 5000, "more")).host == first.host) == waits
