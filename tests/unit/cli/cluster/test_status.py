"""``agent.cli.cluster.status``: one screen."""

import json
from typing import TYPE_CHECKING, Any

import pytest

from agent import __version__
from agent.cli.cluster import status
from agent.wire.answers.status import Status

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def test_the_screen_says_what_an_operator_asks_first(atoll: "Atoll") -> None:
    found = atoll("status")
    assert found.code == 0
    lines = found.out.splitlines()
    assert lines[0] == f"berlin is ready (up 67 min, Atoll {__version__})"
    assert "3 alive, 0 suspect, 1 dead, 0 left" in found.out
    assert "model down  pid -, 0 B, 2 restarts" in found.out
    assert "digits-00000001 running  round 1/3, election 1, aggregator berlin" in found.out


def test_each_model_worker_is_shown_with_what_it_runs_on(atoll: "Atoll") -> None:
    assert (
        "worker    1 running  pid 9, 80.0 MiB, 4 restarts, 3 models; 1 being loaded; GPU 2;"
        " CUDAExecutionProvider; landlock 7, seccomp"
    ) in atoll("status").out


def test_the_reason_stands_right_below_the_state(canned: "CannedSite", atoll: "Atoll") -> None:
    canned.state, canned.reasons = "isolated", ["no other site is heard"]
    assert atoll("status").out.splitlines()[1] == "  note     no other site is heard"


def test_however_much_there_is_it_fits_a_screen(canned: "CannedSite") -> None:
    answer = _plenty(canned.state_now())
    assert len(status.lines(Status.read(answer))) <= 24
    assert "and 448 more" in "".join(status.lines(Status.read(answer)))


@pytest.mark.parametrize(
    ("network", "expected"),
    [
        ({"hidden": True, "homes": ["a", "b"]}, ["accepts no calls; reached through a and b"]),
        ({"hidden": True, "homes": []}, ["accepts no calls; no home relay is connected (see atoll doctor)"]),
        ({"hidden": False, "guests": 2}, ["home relay of 2 sites"]),
        ({"hidden": False, "guests": 0}, []),
    ],
)
def test_a_hidden_site_and_a_home_have_a_line_about_the_network(canned, network, expected) -> None:
    lines = status.lines(Status.read(canned.state_now() | {"network": network}))
    assert [line[10:] for line in lines if line.startswith("network")] == expected


def _plenty(answer: dict[str, Any]) -> dict[str, Any]:
    for key in ("reasons", "store"):
        answer[key] = ["x"] * 50
    for key in ("processes", "models", "jobs"):
        answer[key] *= 50
    return answer


def test_scripts_get_every_key(canned: "CannedSite", atoll: "Atoll") -> None:
    assert json.loads(atoll("status", "--json").out) == canned.state_now()


def test_text_of_others_cannot_steer_the_terminal(canned: "CannedSite", atoll: "Atoll") -> None:
    canned.reasons = ["\x1b[2Jowned\nready"]
    assert "\x1b" not in atoll("status").out
    assert atoll("status").out.count("\n") == len(status.lines(Status.read(canned.state_now())))
