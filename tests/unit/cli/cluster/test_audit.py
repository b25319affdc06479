"""``atoll audit accept``: the witnesses of a restored site are asked, each with the site's id."""

import json
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

from agent.cli.cluster import audit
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

        def ask(self, question, arguments) -> dict[str, Any]:
            asked.append((self.name, question.name, arguments))
            if self.name == "rome":
                raise Refused("rome cannot answer that", why="it runs an older version of Atoll")
            return question.answer(was_alarm=self.name == "paris")

    monkeypatch.setattr(site_questions, "SiteAsker", Asker)
    done = atoll("audit", "accept")
    assert sorted(asked) == [(name, "accept-audit-log", {"site": RESTORED}) for name in names]
    assert (done.code, done.err) == (1, "atoll: INCOMPLETE: this report lacks all or part of gone, rome\n")
    assert "accepted by paris" in done.out
    assert "not asked  rome" in done.out
    assert "no site nowhere" in atoll("audit", "accept", "nowhere").err
    monkeypatch.setattr(canned, "members", lambda: [{**row, "site": RESTORED}, *others[:2]])
    assert atoll("audit", "accept").code == 0


@pytest.mark.parametrize("options", [(), ("--json",), ("--csv",), ("--relays-csv",)])
@pytest.mark.parametrize(("is_within", "code"), [(True, 0), (False, 1)])
def test_a_report_exits_with_1_if_a_label_was_violated(atoll, monkeypatch, options, is_within, code):
    row = {"kind": "forward", "label": ["DE"], "name": "paris", "jurisdiction": "FR", "is_within": is_within}
    answer = {"rows": [row | dict.fromkeys(("entries", "bytes", "answered", "bytes_back"), 1)], "datasets": []}
    monkeypatch.setattr(audit, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    done = atoll("audit", "report", *options)
    assert (done.code, done.err) == (code, "")


@pytest.mark.parametrize("options", [(), ("--json",), ("--csv",), ("--relays-csv",)])
def test_a_report_that_lacks_a_period_says_so_and_exits_with_1(atoll, monkeypatch, options):
    answer = {"rows": [], "datasets": [], "gaps": [{"since": None, "until": 1e9}]}
    monkeypatch.setattr(audit, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    done = atoll("audit", "report", *options)
    assert (done.code, "before 2001-09-09 01:46:40 UTC" in done.err, "Nothing has left" in done.out) == (1, True, False)


def test_a_period_selects_accounts_and_leaves_the_total(atoll, monkeypatch):
    accounts = [{"first_at": at, "last_at": at} for at in (1e9, 1.5e9, 2e9)]
    answers = [{"rows": []}, {"datasets": [{"spent": 3, "accounts": accounts}]}]
    monkeypatch.setattr(audit, "admin_client", Mock(return_value=Mock(get=Mock(side_effect=answers))))
    done = atoll("audit", "report", "--json", "--since", "2010-01-01", "--until", "2020-01-01")
    assert json.loads(done.out)["datasets"] == [{"spent": 3, "accounts": accounts[1:2]}]
