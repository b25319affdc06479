"""A site that cannot say what it holds never counts as empty."""

from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.holding_kinds import KINDS, LABELS
from agent.daemon.api.data_provenance import answering, figures_of, no_data
from agent.daemon.core.holdings import Change, Holdings
from agent.daemon.core.site_questions import SiteQuestions
from agent.foundation.errors import Refused, Unreachable
from agent.logic.training.origin_policy import Recipient
from agent.wire.origin import Origin

HERE, SHOP = b"h" * 32, b"s" * 32


def empty_site(reply=None):
    ask = partial(SiteQuestions.ask, Mock(relay=AsyncMock(side_effect=[reply])))
    holdings = Holdings(Mock(me=HERE), Mock(ask=ask))
    holdings.register(dict.fromkeys(KINDS.values(), no_data(lambda *_: [])))
    return holdings


@pytest.mark.parametrize(
    "reply",
    [Unreachable("off"), Refused("older"), {"site": "another", "holdings": []}, {"site": SHOP.hex(), "holdings": [1]}],
)
async def test_a_site_without_a_usable_answer_is_unknown(reply):
    (row,) = await empty_site(reply).of(SHOP, Change("retire"))
    assert row["action"] == "unknown"
    assert "undelivered events" in row["text"]


async def test_a_site_outside_the_residency_does_not_learn_whether_there_are_labels():
    async def told(place, labels):
        holdings = empty_site()
        holdings.register({LABELS: figures_of(lambda: [Origin("dataset", "visits", ("DE",))], lambda *_: labels)})
        with answering(Recipient("elsewhere", place)):
            return (await holdings.answer({"operation": "retire"}, ""))["holdings"]

    assert await told("DE", []) == []
    assert (await told("DE", ["3 in visits"]))[0]["names"] == ["3 in visits"]
    assert await told("US", ["3 in visits"]) == (abroad := await told("US", []))
    assert abroad[0]["action"] == "refuse"
