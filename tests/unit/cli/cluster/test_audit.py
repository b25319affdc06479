"""``atoll audit accept``: the witnesses of a restored site are asked, each with the site's id."""

from typing import TYPE_CHECKING, Any

import pytest

from agent.cli.shared import site_questions
from agent.foundation.errors import Refused

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

RESTORED = "ab" * 32


def test_the_witnesses_of_a_restored_site_accept_its_log(
    atoll: "Atoll", canned: "CannedSite", monkeypatch: pytest.MonkeyPatch
) -> None:
    (row, _), asked = canned.members(), []
    names = ["munich", "paris", "rome"]
    others = [{**row, "site": f"{number:064x}", "name": name, "self": False} for number, name in enumerate(names)]
    gone = {**row, "site": "cd" * 32, "name": "gone", "status": "dead"}
    monkeypatch.setattr(canned, "members", lambda: [{**row, "site": RESTORED}, *others, gone])

    class Asker:
        def __init__(self, _: Any, name: str) -> None:
            self.name = name

        def ask(self, question: str, **arguments: Any) -> dict[str, Any]:
            asked.append((self.name, question, arguments))
            if self.name == "rome":
                raise Refused("rome cannot answer that", why="it runs an older version of Atoll")
            return {"was_alarm": self.name == "paris"}

    monkeypatch.setattr(site_questions, "SiteAsker", Asker)
    done = atoll("audit", "accept")
    assert sorted(asked) == [(name, "accept-audit-log", {"site": RESTORED}) for name in names]
    assert done.code == 0
    assert "accepted by paris" in done.out
    assert "not asked  rome" in done.out
    assert "no site nowhere" in atoll("audit", "accept", "nowhere").err
