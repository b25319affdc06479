"""The declarations of the questions are true of every release, and a real fleet of them is accounted for."""

import pytest
from daemon_cluster import admit, found, running, scratch, wait_for
from released_sites import FIRST_RELEASED, RELEASED, released_program

from agent.foundation.errors import AtollError, TooOld
from agent.wire import questions
from agent.wire.question_types import has_type

pytestmark = pytest.mark.process
RELEASES = {"early": FIRST_RELEASED, "v1": RELEASED, "v2": "e815cd27", "v3": "ccaae4d7", "v4": "68b4605d"}
READS = {
    questions.ADMISSIONS: {},
    questions.CHALLENGE: {},
    questions.CODE_WAITING: {},
    questions.DATASET_NAMES: {},
    questions.DOWNLOADS: {},
    questions.ENROLLED: {},
    questions.HISTORY: {"period": "hour", "model": ""},
    questions.HOLDINGS: {},
    questions.LEARNING: {},
    questions.MODEL_REQUESTS: {},
    questions.SETTINGS_LABELS: {},
    questions.SETTINGS_REASONS: {},
    questions.SITE_MOVE: {},
    questions.STREAMS: {"takes_null": True},
}


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        hub = found(folder, "hub")
        others = {name: admit(hub, name) for name in RELEASES}
        for name, site in others.items():
            site.program = released_program(folder / f"code-{name}", RELEASES[name])
        with running(hub, *others.values()):
            for site in (hub, *others.values()):
                site.start().wait_ready()
            wait_for(lambda: hub.alive() >= set(RELEASES), 60, "all releases meet", [hub])
            yield {"hub": hub, **others}


def list_known(site):
    """A site lists its questions when it is asked an unknown one."""
    with pytest.raises(AtollError) as raised:
        site.admin.post("/1/sites/-/weather")
    if site.name == "early":
        return set()
    # Every site answers a challenge, and late 0.1 lists the other two only if it has [alerts].
    return {"challenge", "alerts", "tell-operator", *raised.value.why.removeprefix("it knows ").split(", ")}


def test_a_site_is_too_old_for_exactly_the_questions_that_it_does_not_know(sites):
    known = {name: list_known(site) for name, site in sites.items()}
    assert known["hub"] == set(questions.QUESTIONS)
    for question in questions.QUESTIONS.values():
        failures = sites["hub"].admin.ask_fleet(list(RELEASES), question, {}).failures  # unsigned, so nothing changes
        too_old = {name for name, error in failures.items() if isinstance(error, TooOld)}
        assert too_old == {name for name in RELEASES if question.name not in known[name]}, question.name
        if "v4" not in too_old:
            assert ("only admins" in str(failures.get("v4"))) == (question.askers == "admins"), question.name


def test_the_answers_of_all_releases_have_the_declared_types(sites):
    for question, arguments in READS.items():
        result = sites["hub"].admin.ask_fleet(list(sites), question, arguments)
        assert {group["reason"] for group in result.list_unanswered()} == {"too_old"}
        for name, answer in result.answers.items():
            assert has_type(answer, question.answer), (question.name, name, answer)


def test_commands_and_views_name_old_and_stopped_sites(sites):
    hub = sites["hub"]
    assert "older version" in hub.cli("reload", "v1", ok=False).stderr
    assert "older version" in hub.cli("site", "rename", "v2", "other", ok=False).stderr
    sites["v4"].stop()
    wait_for(lambda: "v4" not in hub.alive(), 60, "the hub notices", [hub])
    for answer in (
        hub.json("stream", "list", "--fleet"),
        hub.json("learning", "status", "--fleet"),
        hub.get("/1/learning"),
    ):
        reasons = {group["reason"]: group["sites"] for group in answer["unanswered"]}
        assert reasons == {"too_old": ["early", "v1", "v2"], "silent": ["v4"]}
        assert list(answer["silent"]) == ["early", "v1", "v2"]
    assert [group["sites"] for group in hub.get("/1/downloads")["unanswered"]] == [["early", "v1", "v2", "v3"], ["v4"]]
