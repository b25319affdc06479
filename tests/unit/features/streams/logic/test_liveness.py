"""Silent devices among others."""

from agent.features.streams.logic.liveness import RETIRED_AFTER_S, Devices


def test_a_device_is_silent_until_it_sends_again_or_is_retired():
    devices = Devices(10, (), 0)
    devices.heard("south", 0)
    devices.heard("north", 9)
    assert devices.alive(11) == {"south": False, "north": True}
    devices.heard("south", RETIRED_AFTER_S + 20)
    assert devices.alive(RETIRED_AFTER_S + 20) == {"south": True}


def test_only_expected_devices_are_watched_even_if_they_never_send():
    devices = Devices(10, ["south"], 0)
    devices.heard("visitor", 0)
    assert devices.alive(2 * RETIRED_AFTER_S) == {"south": False}
