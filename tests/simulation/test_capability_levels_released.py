"""The site machines of every release, taken from the git history, accept a record with a level and keep it intact."""

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from agent.logic.site.site_events_and_effects import CallReceived
from agent.wire.capability_levels import OWN_LEVEL, Capability, supports
from agent.wire.mesh_calls import CALLS, Introduction, Push
from tests.unit.logic.site.sites_of_one_cluster import World

pytestmark = pytest.mark.slow
LEVELS = {"4ffc3cd": 0, "3a624c4e": 0, "e815cd27": 8, "ccaae4d7": 11, "68b4605d": 18}
HERE = Path(__file__).parent


def run_release(commit, folder, push):
    words = ["git", "archive", commit, "agent", "tests/unit/site", "tests/unit/identity"]
    done = subprocess.run(words, cwd=HERE.parents[1], capture_output=True, check=False)
    assert done.returncode == 0, f"this test needs the git history: {done.stderr.decode()}"
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder)
    done = subprocess.run(
        [sys.executable, "-P", HERE / "released_record_relay.py"],
        env=os.environ | {"PYTHONPATH": str(folder)},
        input=CALLS.pack(push).hex(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return [CALLS.unpack(bytes.fromhex(line)) for line in done.stdout.split()]


@pytest.mark.parametrize("commit", LEVELS)
def test_a_level_survives_an_older_site_and_ends_with_a_downgrade(commit, tmp_path):
    world = World()  # its seed gives the same keys in every release
    first = world.add()
    observer = world.add()
    world.down.add(first.site.me)
    sent = Push((Introduction(first.passport, first.site.swim.signed),), ())
    passed_on, downgraded = run_release(commit, tmp_path, sent)

    def hear(push):
        world.feed(observer, CallReceived(0, observer.site.me, push))
        return observer.site.swim.members()[first.site.me].record

    assert passed_on == sent, "with its signature"
    assert hear(passed_on).level == OWN_LEVEL
    record = hear(downgraded)
    assert record.level == 0
    assert [capability for capability in Capability if supports(record, capability)] == [*range(LEVELS[commit] + 1)]
    assert hear(passed_on) == record, "a stored record from before the downgrade does not come back"
    assert first.site.swim.record.features & record.features == record.features, "the release finds all of its bits"
