"""A site that is short of CPU becomes quieter and more patient."""

from mesh_of_statements import BOOT, accusation, site
from one_site import OneSite

from agent.logic.membership.cpu_shortage import PATIENCE_MAX, CpuShortage
from agent.logic.membership.events import LoopLagged, PortRefused, SyncWith
from agent.wire.membership_records import Accusation


def starve(one: OneSite, seconds: int, lag_s: float = 0.3) -> None:
    for _ in range(seconds):
        one.run(1.0)
        one.step(LoopLagged(lag_s))


def starved(lag_s: float = 0.3) -> OneSite:
    one = OneSite()
    starve(one, 20, lag_s)
    one.effects.clear()
    return one


def test_one_long_stall_is_no_shortage_and_a_shortage_ends() -> None:
    cpu = CpuShortage(0.0)
    cpu.lagged(3600.0, 3600.0)
    assert (cpu.is_short(3600.0), cpu.patience(3600.0)) == (False, 1.0)
    for second in range(3601, 3620):
        cpu.lagged(0.8, second)
    assert cpu.patience(3620.0) == PATIENCE_MAX
    assert not cpu.is_short(3660.0)


def test_it_neither_accuses_nor_calls_a_silent_member_until_it_has_recovered() -> None:
    one = starved()
    one.silent = {"a"}
    starve(one, 60)
    assert one.state("a") == "alive"
    assert not [sync for sync in one.made(SyncWith) if sync.reason == "no answer over UDP"]
    one.run(60)
    assert any(isinstance(told, Accusation) for told in one.told())


def test_it_still_believes_a_closed_port() -> None:
    one = starved()
    one.silent = {"a"}
    for _ in range(2):
        one.step(PortRefused(site("a")))
        one.run(0.2)
    assert one.state("a") == "suspect"


def test_it_gives_a_suspect_longer() -> None:
    one = starved()
    one.silent = {"a"}
    one.hear("b", *(accusation(name, "a") for name in "bcd"))
    starve(one, 10)
    assert one.state("a") == "suspect"
    starve(one, 20)
    assert one.state("a") == "dead"


def test_its_stalls_make_no_records() -> None:
    one = starved(1.0)
    sequence = one.swim.record.sequence
    starve(one, 30, 1.0)
    assert BOOT < sequence == one.swim.record.sequence
