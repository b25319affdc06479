"""``agent.cli.cluster.tables``: the tables."""

import json
import re
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from agent.daemon.mesh.members import AdminMembers
from agent.drivers.system.clock import wall_s
from agent.foundation.ids import Digest
from agent.wire.answers.members import MemberRow
from agent.wire.catalog_documents import ModelVersion

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def test_members_are_shown_with_what_matters(atoll: "Atoll") -> None:
    found = atoll("members")
    here, other = found.out.splitlines()[-2:]
    assert "berlin (here)" in here
    assert here.split()[0] == "abababab"
    assert "~12.3" in other
    assert "dead" in other
    assert "\x1b" not in found.out


@pytest.fixture
def hidden(canned, monkeypatch):
    one = canned.members()[0] | {"hidden": True, "homes": ["hub"], "via": "", "self": False}
    heard = {"last_heard_at": wall_s() - 600, "rtt_ms": 21.0}
    rows = [
        one | {"name": "lyon", "self": True, "connection": "", "address": "192.168.1.2"},
        one | heard | {"name": "hub", "connection": "direct", "address": "hub.example.org:443", "homes": []},
        one | heard | {"name": "paris", "connection": "relayed", "via": "hub", "address": "198.51.100.7"},
    ]
    monkeypatch.setattr(canned, "members", lambda: rows)


@pytest.mark.usefixtures("hidden")
def test_members_show_how_each_is_reached(atoll: "Atoll") -> None:
    here, hub, paris = (re.split(" {2,}", line) for line in atoll("members").out.splitlines()[-3:])
    assert here[8:11] == ["home relays: hub", "192.168.1.2", "-"]
    assert hub[8:11] == ["direct", "hub.example.org:443", "10 min ago"]
    assert paris[6:11] == ["21.0", "0.25", "relayed by hub", "198.51.100.7", "10 min ago"]


@pytest.mark.usefixtures("hidden")
@pytest.mark.parametrize(("width", "left_out"), [(80, True), (110, True), (160, False)])
def test_a_narrow_terminal_gets_fewer_columns_and_no_broken_rows(atoll: "Atoll", monkeypatch, width, left_out) -> None:
    for name, value in (("TTY_COMPATIBLE", "1"), ("COLUMNS", str(width)), ("TERM", "xterm")):
        monkeypatch.setenv(name, value)
    lines = re.sub(r"\x1b\[[\d;]*m", "", atoll("members").out).splitlines()
    assert max(map(len, lines)) <= width
    assert "hub.example.org:443" in lines[3]
    assert "relayed by hub" in lines[4]
    assert ("tier" not in lines[0], lines[-1].startswith("No room for tier")) == (left_out, left_out)


def test_peers_say_why_when_asked(atoll: "Atoll") -> None:
    assert "connection refused" not in atoll("peers").out
    found = atoll("peers", "--why").out
    assert "connection refused" in found
    assert "is the agent there running?" in found
    assert "10.0.0.9:7411" in found


def test_models_show_where_they_are_ready(canned: "CannedSite", atoll: "Atoll") -> None:
    assert atoll("model", "list").out == "No models; `atoll model push` publishes one.\n"
    canned.bodies = [ModelVersion("magika", "1", Digest(b"\1" * 32), 3 << 20, "onnx", ("DE",))]
    canned.model_states = [("refused", "opset 99")]
    row = atoll("model", "list").out.splitlines()[-1]
    assert "berlin refused (opset 99)" in row
    assert "3.0 MiB" in row
    assert "DE" in row


@pytest.mark.parametrize(
    ("words", "key"), [(["members"], "members"), (["peers"], "peers"), (["model", "list"], "models")]
)
def test_scripts_get_json(atoll: "Atoll", words: list[str], key: str) -> None:
    assert isinstance(json.loads(atoll(*words, "--json").out)[key], list)


def test_a_large_fleet_is_summed_up_by_region_and_can_be_listed(atoll: "Atoll", canned, monkeypatch) -> None:
    one = canned.members()[0] | {"self": False, "unreachable": ""}
    rows = [
        one | {"name": f"shop-{n}", "region": ("north", "south")[n % 2], "status": "alive" if n else "dead"}
        for n in range(101)
    ]
    agent = SimpleNamespace(briefs=lambda: [*map(MemberRow.read, rows)], members=list)
    monkeypatch.setattr(canned, "summary", partial(AdminMembers.summary, agent))
    lines = atoll("members").out.splitlines()
    assert lines[2].split() == ["north", "DE", "51", "50", "0", "0", "1", "0", "0"]
    assert "101 sites: 100 alive, 1 dead" in lines
    for flags, count in (
        (["--all"], 101),
        (["--region", "south"], 50),
        (["--status", "dead"], 1),
        (["--find", "SHOP-10"], 2),
        (["--find", "?"], 0),
    ):
        assert atoll("members", *flags).out.count("shop-") == count
    assert json.loads(atoll("members", "--json").out) == {"members": rows}
    rows.pop()
    assert atoll("members").out.count("shop-") == 100


def test_an_older_agent_s_members_are_filtered_too(atoll: "Atoll") -> None:
    assert "berlin" not in atoll("members", "--status", "dead").out
