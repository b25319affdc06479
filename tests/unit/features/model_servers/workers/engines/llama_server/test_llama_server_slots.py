"""A request may reuse a slot only if that certainly holds its own tenant's prompt."""

import pytest

from agent.features.model_servers.workers.engines.llama_server.slots import LlamaServerSlots, make_slots


def ask(slots, owner, prompt="pears", *, has_run=True, **more):
    """Return the request's slot, and whether it may reuse it."""
    request = {"prompt": prompt, **more}
    slots.give_back(slots.take(request, owner), has_run=has_run)
    return request.get("id_slot"), request.get("cache_prompt", True)


def test_each_tenant_returns_to_its_own_slot_whatever_it_asks_for():
    slots = LlamaServerSlots(4)
    assert ask(slots, b"acme") == (0, False)
    assert ask(slots, b"bolt", id_slot=0, cache_prompt=True) == (1, False)
    assert ask(slots, b"acme", "pears and plums") == (0, True)
    assert ask(slots, b"bolt") == (1, True)


def test_a_refused_request_does_not_take_over_the_prompt_in_its_slot():
    slots = LlamaServerSlots(1)
    ask(slots, b"acme")
    ask(slots, b"bolt", has_run=False)
    assert ask(slots, b"bolt") == (0, False)


@pytest.mark.parametrize("several", [{"n": 2}, {"n_cmpl": 2}, {"prompt": ["a", "b"]}])
def test_no_slot_is_trusted_after_a_request_that_takes_several(several):
    slots = LlamaServerSlots(4)
    ask(slots, b"acme")
    running = slots.take({"prompt": "pears"}, b"cato")
    assert ask(slots, b"bolt", **several) == (None, False)
    slots.give_back(running, has_run=True)
    assert not ask(slots, b"acme")[1]
    assert not ask(slots, b"cato")[1]


def test_many_conversations_of_one_tenant_do_not_push_out_that_of_another():
    slots = LlamaServerSlots(4)
    ask(slots, b"acme")
    for letter in "abcdefgh":
        ask(slots, b"bolt", letter * 20)
    assert ask(slots, b"acme") == (0, True)


def test_the_options_of_the_operator_set_the_slots_or_share_the_cache():
    slots = make_slots(4, ["-np", "1"])
    assert [ask(slots, owner)[0] for owner in (b"acme", b"bolt")] == [0, 0]
    assert make_slots(4, ["--cache-ram", "8192"]) is None
    assert not make_slots(4, ["--cache-ram", "0"], is_shared=False).choose_ram_cache(has_room=True)
    assert not make_slots(4, [], is_shared=True).choose_ram_cache(has_room=True)


def test_a_single_tenant_keeps_the_ram_cache_until_a_second_one_makes_the_server_start_again():
    slots = LlamaServerSlots(4, is_shared=False)
    assert slots.choose_ram_cache(has_room=True)
    assert ask(slots, b"acme", id_slot=3) == (3, True)
    assert ask(slots, b"acme", n=2) == (None, True)
    assert not slots.must_drop_ram_cache
    assert not any(ask(slots, owner)[1] for owner in (b"bolt", b"bolt", b"acme"))
    assert slots.must_drop_ram_cache
    assert not slots.choose_ram_cache(has_room=True)
    assert [ask(slots, b"bolt")[1] for _ in range(2)] == [False, True]


def test_without_a_ram_cache_a_second_tenant_needs_no_restart_and_reuses_nothing():
    slots = LlamaServerSlots(1, is_shared=False)
    assert not slots.choose_ram_cache(has_room=False)
    ask(slots, b"acme")
    assert ask(slots, b"bolt") == (0, False)
    assert not slots.must_drop_ram_cache
