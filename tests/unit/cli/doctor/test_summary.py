"""``agent.cli.doctor.summary``: the end of the doctor's output."""

import pytest

from agent.cli.doctor.findings import Finding
from agent.cli.doctor.summary import summarize

FINE = Finding("python", ok=True, evidence="3.11")
ROUTER = Finding("inbound calls", ok=True, evidence="", mend="nothing needs to change; to be called, open a port")
ADVICE = Finding("single issuer", ok=True, evidence="", mend="atoll issuer add b")
STOPPED = Finding("agent", ok=True, evidence="", mend="start it\nor not", is_measured=False)
BROKEN = Finding("disk space", ok=False, evidence="", mend="free some")


def test_the_summary_names_what_needs_attention():
    assert summarize([FINE, ADVICE, STOPPED, BROKEN, BROKEN]) == [
        "5 checks: 2 problems, 1 piece of advice, 1 not measured",
        "problems  disk space",
        "advice    single issuer",
        "next      disk space: free some",
    ]


@pytest.mark.parametrize(
    ("findings", "end"),
    [
        ([FINE, ROUTER], "no problem was found, and there is nothing to do"),
        ([ROUTER, ADVICE], "when you have time, single issuer: atoll issuer add b"),
        ([ADVICE, Finding("quota", ok=True, evidence="used up", mend="raise it")], "quota: used up; raise it"),
        ([ADVICE, STOPPED], "the agent was not checked, because it does not respond: start it; or not"),
        ([Finding("agent", ok=False, evidence="")], "`atoll support-bundle` collects the details"),
    ],
)
def test_the_next_step_is_the_most_urgent_one(findings, end):
    assert summarize(findings)[-1].endswith(end)
