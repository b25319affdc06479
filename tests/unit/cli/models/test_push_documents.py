"""Which numbers of copies a push asks for, and which it inherits."""

import base64
from dataclasses import replace

import pytest

from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.push_documents import wanted_deployment
from agent.cli.parser import parse
from agent.foundation.errors import UsageError
from agent.wire.answers.publishing import PresentDeployment
from agent.wire.catalog_documents import Deployment
from agent.wire.documents.kinds import BODIES
from agent.wire.model_kinds import ONNX

EVERYWHERE = Deployment("m", "1", ())
BY_DEMAND = replace(EVERYWHERE, replicas=1, replicas_max=5)
IN_GERMANY = replace(BY_DEMAND, jurisdictions=("DE",), replicas_min=0, idle_s=60.0)


def pushed(former, options):
    args = parse(["model", "push", "m.onnx", "--name", "m", *options.split()])
    placed = PresentDeployment.read({"deployment": former and base64.b64encode(BODIES.pack(former)).decode()})
    return wanted_deployment(read_push_options(args), placed, "here", ONNX, "1")


@pytest.mark.parametrize(
    ("former", "options", "wanted"),
    [
        (None, "--replicas-max 5", BY_DEMAND),
        (replace(EVERYWHERE, sites=("here",)), "--replicas-max 5", BY_DEMAND),
        (replace(EVERYWHERE, jurisdictions=("DE",)), "--replicas-max 5 --replicas-min 0 --idle 1m", IN_GERMANY),
        (IN_GERMANY, "", IN_GERMANY),
        (IN_GERMANY, "--replicas-min 3", replace(IN_GERMANY, replicas=3, replicas_min=3)),
        (BY_DEMAND, "--tiers edge", replace(BY_DEMAND, tiers=("edge",))),
        (BY_DEMAND, "--replicas 2", replace(EVERYWHERE, replicas=2)),
        (IN_GERMANY, "--everywhere", EVERYWHERE),
    ],
)
def test_the_numbers_of_copies_stay_until_a_push_changes_them(former, options, wanted):
    assert pushed(former, options) == wanted


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("--replicas-min 0", "add --replicas-max"),
        ("--replicas 2 --replicas-max 3", "a fixed number"),
        ("--replicas-min 4 --replicas-max 3", "at least 4 replicas and at most 3"),
        ("--replicas-max 3 --idle 1s", "between 10s and 7d"),
    ],
)
def test_numbers_that_do_not_fit_together_are_refused(options, why):
    with pytest.raises(UsageError, match=why):
        pushed(None, options)
