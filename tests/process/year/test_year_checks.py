"""Each check of the year can fail, its plans leave nothing out, and its clock and disks do what they claim."""

import os
import random
import socket
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
import year_actions
import year_checks as checks
import year_faults
import year_losses
from year_machines import DAY_S, Clock, Disk, isolated
from year_observations import lasting_files
from year_plan import FAULTS, LOSSES, ROUTINE, SPARED, STEPS_MIN, one_hub_plan, plan
from year_violations import Violations

from agent.drivers.system.clock import wall_s
from agent.features.streams.drivers.outbox import Outbox
from agent.logic.site.mesh.inbound_reachability import closed_reason
from agent.wire.membership_records import Endpoint, InboundBlock


def answer(version, *data):
    return {"model_name": "scale", "model_version": version, "outputs": [{"data": [*data]}]}


def event(number, reading, factor=3):
    return {"id": number, "version": "3", "answer": [[factor, factor * reading]]}


def finding(check, *, ok=False):
    return {"check": check, "ok": ok, "evidence": ""}


def budget(spent, *, is_in_doubt=False):
    return {"patients": {"spent": spent, "is_in_doubt": is_in_doubt}}


def backups(*sites):
    return [{"site": site, "began_at": 1, "holders": ["hub"]} for site in sites]


A, B = event(1, 5), event(2, 6)
ENDED = "gateway ended (killed by SIGKILL); it is started again in 0.1 s\n"
CASES = {
    "another version's answer": (checks.wrong_answer, ["scale", 5], answer("3", 3, 15), answer("3", 2, 10)),
    "another request's answer": (checks.wrong_answer, ["scale", 5], answer("3", 3, 15), answer("3", 3, 18)),
    "a wrong event": (checks.wrong_events, [], [A, B], [A, event(2, 6, -3)]),
    "a repeated reading": (checks.wrong_events, [], [A, B], [A, event(2, 5)]),
    "more repetitions than crashes": (
        lambda heard: checks.wrong_events(heard, crashes=1),
        [],
        [A, event(2, 5)],
        [A, event(2, 5), event(3, 5)],
    ),
    "an id that falls": (checks.wrong_events, [], [A, B], [B, event(1, 7)]),
    "a lost event": (checks.lost_events, [[A, B]], [A, A, B], [A]),
    "a reused id": (checks.lost_events, [[A]], [A, B], [A, event(1, 6)]),
    "a shorter audit log": (checks.lost_audit_entries, [[A, B]], [A, B], [A]),
    "a rewritten audit log": (checks.lost_audit_entries, [[A]], [A, B], [B, B]),
    "an unaudited request": (checks.unaudited_requests, [["a"]], {"a", "b"}, {"b"}),
    "a refund": (checks.lost_charges, [{"epsilon": 2}], {"epsilon": 3}, {"epsilon": 1.9}),
    "a forgotten account": (checks.lost_charges, [{"job": 1}], {"job": 1}, {}),
    "a token that works again": (checks.differences, [{"anna": 401}], {"anna": 401}, {"anna": 200}),
    "a lost label": (checks.lost_items, [{"anna": "low"}], {"anna": "low", "ben": "high"}, {"ben": "high"}),
    "a changed label": (checks.lost_items, [{"anna": "low"}], {"anna": "low"}, {"anna": "high"}),
    "a lost token": (checks.lost_items, [{"till": 200}], {"till": 200}, {"till": 401}),
    "a lost model": (checks.lost_items, [{"central": [5, 10]}], {"central": [5, 10]}, {}),
    "a lost former audit log": (checks.lost_former_entries, [[{"entry": "a"}]], [{"entry": "a"}], [{"entry": "b"}]),
    "a revoked token that is answered": (checks.accepted_token, ["anna"], 401, 200),
    "a revoked token that only lacks its model": (checks.accepted_token, ["anna"], 503, 404),
    "an erased person in an export": (checks.returned_persons, [{"anna"}], {"ben": "low"}, {"anna": "low"}),
    "an erased person in a file": (checks.returned_persons, [{"anna"}], "\0ben\0", "\0anna\0"),
    "a budget as it was at the backup": (checks.grown_budgets, [budget(2)], budget(2), budget(1)),
    "a budget that does not wait": (checks.grown_budgets, [budget(2)], budget(1, is_in_doubt=True), budget(1)),
    "a budget that is gone": (checks.grown_budgets, [budget(2)], budget(3), {}),
    "backups that pile up": (checks.surplus_backups, [2], backups("new", "new"), backups("new", "new", "new")),
    "a forgotten backup": (checks.surplus_backups, [2], backups("new", "new", "old"), backups("new", "old", "old")),
    "a further document": (checks.differences, [{}], {}, {"policy": "1"}),
    "a problem": (checks.complaints, [], [finding("clock", ok=True)], [finding("clock")]),
    "another problem than the excused": (checks.complaints, [[finding("clock")]], ["clock"], ["disk"]),
    "a crashed worker": (checks.crashed_workers, [1], ENDED, 2 * ENDED),
    "a traceback": (checks.tracebacks, [], "ready", "Traceback (most recent call last)"),
    "a leak of files": (checks.growth, ["files"], [9, 20, 30] + [40] * 25, [*range(28)]),
    "a leak of memory": (checks.growth, ["memory"], [0] * 20 + [9 << 20] * 8, [at << 19 for at in range(28)]),
    "a leak beside blobs that wait to be deleted": (
        checks.growth,
        ["disk"],
        [(at % 3 * at) << 18 for at in range(28)],
        [(at % 3 * 4 + at) << 18 for at in range(28)],
    ),
    "a leak of blobs": (checks.growth, ["disk"], [0, 9 << 20, 0] * 9, [at << 18 for at in range(28)]),
}


@pytest.mark.parametrize(("check", "given", "right", "wrong"), CASES.values(), ids=CASES)
def test_a_check_reports_only_the_wrong_observation(check, given, right, wrong):
    assert not list(check(*given, right))
    assert list(check(*given, wrong))


@pytest.mark.parametrize(("old", "count"), [([], 1), (["shop-4"], 1), (["shop-5"], 1), (["shop-4", "shop-5"], 0)])
def test_wrong_clocks_are_excused_only_if_all_belong_to_old_sites(old, count):
    reason = closed_reason(
        InboundBlock.CLOCK | InboundBlock.MESH | InboundBlock.DATA, Endpoint("192.168.1.10", 7411, 7412)
    )
    doctor = [finding("outbound calls") | {"evidence": f"shop-4: {reason}; shop-5: {reason}"}]
    assert len(list(checks.complaints(doctor, [checks.wrong_clock_pattern(old)]))) == count


def test_a_lasting_violation_is_collected_once_and_again_if_it_returns():
    violations = Violations(wait_s_max=0, poll_s=0)
    for violations.step, texts in enumerate((["shop-1: 9 s"], ["shop-1: 10 s", "shop-2: 9 s"], [], ["shop-1: 9 s"])):
        violations.eventually("late", texts.copy)
    assert violations.found == ["step 0, late: shop-1: 9 s", "step 1, late: shop-2: 9 s", "step 3, late: shop-1: 9 s"]


def test_a_stream_is_blind_if_it_keeps_lacking_a_model_that_its_site_has():
    blind, seeing, without_model = ("no model", ["1"]), ("", ["1"]), ("no model", [])
    assert list(checks.blind_stream([seeing, *[blind] * checks.BLIND_LOOKS]))
    assert not list(checks.blind_stream([seeing, blind] * checks.BLIND_LOOKS))
    assert not list(checks.blind_stream([without_model] * checks.BLIND_LOOKS))


@pytest.mark.parametrize("length", [STEPS_MIN, 29])
def test_each_plan_has_every_action_and_fault(length):
    for seed in range(20):
        steps = plan(seed, length)
        assert steps == plan(seed, length) != plan(seed + 1, length)
        assert {name for step in steps for name in step.actions} == set(ROUTINE) <= vars(year_actions).keys()
        assert {name for step in steps for name in step.faults.values()} == set(FAULTS) <= vars(year_faults).keys()
        assert not any(SPARED in (step.restarted, *step.faults) for step in steps)


def test_each_plan_for_one_hub_destroys_its_disk_and_spends_before_each_loss():
    for seed in range(20):
        steps = one_hub_plan(seed, 29)
        first = dict(steps[0].losses)
        assert first.pop("hub") == "dead_disk"
        assert set(first.values()) == set(LOSSES) <= vars(year_losses).keys()
        assert all("train_privately" in step.actions and SPARED not in step.losses for step in steps if step.losses)
        assert [step.losses for step in steps] != [step.losses for step in one_hub_plan(seed + 1, 29)]


@pytest.mark.root
def test_a_replaced_disk_is_empty(tmp_path):
    disk = Disk(tmp_path / "disk")
    try:
        (disk.folder / "state").mkdir()
        disk.replace()
        assert [path.name for path in disk.folder.iterdir()] == ["lost+found"]
    finally:
        disk.unmount()


@pytest.mark.root
def test_the_clock_moves_only_for_isolated_processes_even_without_an_environment(tmp_path):
    within, command = isolated(tmp_path), ["env", "-i", sys.executable, "-c", "import time; print(time.time())"]
    Clock(tmp_path).advance(100)
    times = (float(subprocess.check_output(words)) for words in (within + command, command))
    assert [round((at - wall_s()) / DAY_S) for at in times] == [100, 0]


@pytest.mark.root
def test_a_power_cut_loses_no_event_that_a_reader_has_got_and_no_id_is_reused(tmp_path):
    disk = Disk(tmp_path / "disk")
    try:
        with closing(Outbox(disk.folder, wall_s=lambda: 1.0)) as outbox:
            for _ in range(2):
                outbox.add("pump", "out", (), [b'{"n":1}'])
                read = outbox.after("pump", 0)
            outbox.add("pump", "out", (), [b'{"n":2}'])
            last_id = outbox.last_id()
            disk.lose_power()
        disk.regain_power()
        with closing(Outbox(disk.folder, wall_s=lambda: 1.0)) as outbox:
            assert outbox.next_batch("out")[:2] == read
            assert outbox.last_id() >= last_id
    finally:
        disk.unmount()


@pytest.mark.parametrize("leaked", [0, 1])
def test_one_leaked_socket_a_step_is_found_among_many_that_come_and_go(leaked):
    ages, samples = {}, []
    with ExitStack() as year:
        for passing in random.Random(0).choices(range(100), k=29):
            with ExitStack() as step:
                for owner in [year] * leaked + [step] * passing:
                    owner.enter_context(socket.socket())
                samples.append(lasting_files(os.getpid(), ages))
    assert len(list(checks.growth("files", samples))) == leaked
