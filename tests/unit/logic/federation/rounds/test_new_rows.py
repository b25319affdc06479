"""The pace at which an aggregator asks for new rows; whole standing jobs are in ``tests/simulation``."""

from types import SimpleNamespace

import pytest

from agent.logic.federation.rounds.new_rows import PAUSE_MAX_S, PAUSE_MIN_S, QUICK_POLLS_MAX, RowPoll
from agent.logic.federation.state.job_register_transitions import Cycle
from agent.wire.catalog_documents import Repeat
from agent.wire.mesh_calls import Declined, NoticeReply

NO_ROWS = NoticeReply(participates=True, reason="")


@pytest.mark.parametrize(("reply", "quick"), [(NO_ROWS, 0), (Declined("unknown aggregator"), QUICK_POLLS_MAX)])
def test_a_successor_after_a_long_rest_soon_asks_again_if_a_site_declines(reply, quick):
    calls, pauses = [], []
    job = SimpleNamespace(id="job", repeat=Repeat(1, 0.0, 9), privacy=SimpleNamespace(secure_sum=False), sites_min=2)
    outbox = SimpleNamespace(ask=lambda *call: calls.append(call[-1]))
    context = SimpleNamespace(unix_s=lambda now: now + 86_400, alive=lambda: [b"other"], may_hold=lambda *_: True)
    own = SimpleNamespace(asked=lambda _, then, now: then(NO_ROWS, now))
    poll = RowPoll((job, b"me", outbox, context), own, lambda _: None, pytest.fail)
    poll.begin(SimpleNamespace(round=1, cycle=Cycle(1, 0, 0, ())), 0.0)
    for _ in range(quick + 1):
        poll.woke(now := poll.wake_at())
        calls.pop()(reply, now)
        pauses.append(poll.wake_at() - now)
    assert pauses == [PAUSE_MIN_S] * quick + [PAUSE_MAX_S]
