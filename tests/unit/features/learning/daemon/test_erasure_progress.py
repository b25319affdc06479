"""Only a person who was found counts as erased, and the audit report pairs the commands of one erasure."""

from types import SimpleNamespace

import pytest

from agent.features.learning.daemon.erasure_progress import ErasureProgress
from agent.features.learning.logic.answers import Forgotten
from agent.logic.audit.sample_access import AccessReport, access_decision

NOTHING = {"forgotten": 0, "own_data": {"rows": 0, "is_complete": True}}
IN_TABLE = {"forgotten": 0, "own_data": {"rows": 2, "is_complete": True}}


class Site:
    def __init__(self, folder):
        self.folder, self.report = folder, AccessReport()

    @property
    def rows(self):
        return [*self.report.rows.values()]

    async def forget(self, person, found, **conditions):
        found = Forgotten.read(found)
        progress = ErasureProgress(self.folder, "visits", {"person": person, **conditions})
        for detail in filter(None, [await progress.begin(found, is_trial=False), await progress.end(found)]):
            decision, number = access_decision("visits", "forgot", "anna", bytes(32), detail), len(self.rows) + 1
            self.report.add(SimpleNamespace(decision=decision, sequence=number, at_ms=number * 1000))
        return progress.result(found)


@pytest.mark.parametrize("first", [IN_TABLE, {"forgotten": 1, "unsearchable": 1}, {"events": 1, "unclear_events": 1}])
async def test_the_report_says_which_erasure_was_completed(tmp_path, first):
    site = Site(tmp_path)
    begun = await site.forget("Zelda", NOTHING | first)
    await site.forget("Wanda", IN_TABLE)
    done = await site.forget("ZELDA", NOTHING)
    assert (done["was_found"], done["erasure"]) == (True, begun["erasure"])
    assert [row["completed_at"] for row in site.rows if "NOT COMPLETE" in row["detail"]] == [site.rows[-1]["at"], None]
    assert "zelda" not in str(site.rows).lower()
    assert not (await site.forget("Zelda", NOTHING))["was_found"], "the site keeps no trace of the key"


async def test_a_mistyped_key_is_not_found_however_often_it_is_tried(tmp_path):
    site = Site(tmp_path)
    await site.forget("P7", IN_TABLE)
    for found in (NOTHING | {"unsearchable": 1}, NOTHING, NOTHING):
        assert not (await site.forget("P8", found))["was_found"]
    assert "NOT FOUND" in site.rows[-1]["detail"]
    assert not any(row.get("completed_at") for row in site.rows)


async def test_a_narrower_command_does_not_complete_an_erasure(tmp_path):
    site = Site(tmp_path)
    await site.forget("P7", {"forgotten": 1, "unsearchable": 1})
    await site.forget("P7", NOTHING, before=5.0)
    assert not site.rows[0]["completed_at"]
    await site.forget("P7", NOTHING, unsearchable=True)
    assert site.rows[0]["completed_at"]


async def test_a_dry_run_stores_nothing(tmp_path):
    await ErasureProgress(tmp_path, "visits", {"person": "P7"}).begin(Forgotten.read(IN_TABLE), is_trial=True)
    assert not [*tmp_path.iterdir()]
