"""The report has what every member may know, and is made once for all who ask at the same time."""

import asyncio

from agent.daemon.health.site_report import SiteReport
from agent.wire.answers.status import Status


async def test_one_report_serves_all_who_ask_at_once(tmp_path):
    asked = []

    async def status():
        asked.append(1)
        model = {"name": "m", "version": "1", "state": "ready", "reason": "cannot read /home/jane/x"}
        reasons = ["passphrase: correct-horse is wrong", "m:2 failed: at rome"]
        shared = {"fleet_problems": {reasons[1]: "m:2 failed"}}
        every_key = dict.fromkeys(Status.list_types(), 0)
        return Status.read({**every_key, **shared, "reasons": reasons, "models": [model], "jobs": ["j"]})

    report = SiteReport(status, lambda: 0.5, tmp_path)
    first, second = await asyncio.gather(report.answer({}, "x"), report.answer({}, "y"))
    assert first is second
    assert len(asked) == 1
    assert first["models"] == [{"name": "m", "version": "1", "state": "ready"}]
    assert first["reasons"] == ["passphrase: [hidden] is wrong"]
    assert first["fleet_problems"] == ["m:2 failed"]
    assert first["load"] == 0.5
    assert "jobs" not in first
