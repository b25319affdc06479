"""``atoll hw`` names each fact's source, and compares all sites in one table."""

import json

from agent.cli.cluster import hardware
from agent.cli.main import main
from agent.foundation.errors import Unreachable
from agent.foundation.fleet_answers import FleetAnswers


def test_this_machine_is_shown_with_the_source_of_each_fact(capsys):
    assert main(["hw"]) == 0
    shown = capsys.readouterr().out
    assert "profile   " in shown
    assert "/proc/meminfo" in shown
    assert main(["hw", "drift", "--json"]) == 0
    assert "kernel" in json.loads(capsys.readouterr().out)["versions"]


class Client:
    def get(self, _):
        return {"members": [{"name": name} for name in ("oslo", "rome", "bern", "lyon")]}

    def ask_fleet(self, names, question, _arguments):
        assert question.name == "report"
        found = FleetAnswers()
        for name in names:
            found.add(name, report(name))
        return found


def report(name):
    if name == "lyon":
        return Unreachable("lyon does not answer")
    kernel = "5.10" if name == "bern" else "5.15"
    return {"hardware": {"profile": "generic", "machine": "Box", "versions": {"kernel": kernel}}}


def test_all_sites_are_compared(capsys, monkeypatch):
    monkeypatch.setattr(hardware, "admin_client", lambda _: Client())
    assert main(["hw", "drift", "--fleet"]) == 1
    printed = capsys.readouterr()
    assert printed.err == "atoll: INCOMPLETE: this report lacks all or part of lyon\n"
    lines = printed.out.splitlines()
    assert lines[0].split() == ["site", "machine", "profile", "kernel"]
    assert ["oslo", "Box", "unprofiled", "5.15"] in [line.split() for line in lines]
    assert "bern: kernel is 5.10; 2 of 3 such machines have 5.15" in lines
    assert "lyon does not answer" in lines
