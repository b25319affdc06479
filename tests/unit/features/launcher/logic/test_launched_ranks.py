"""What a site concludes from the reports of its ranks."""

from dataclasses import replace

import pytest

from agent.features.launcher.logic.launched_ranks import (
    CAUSE_S_MAX,
    SILENT_S_MAX,
    HostsFailed,
    QueueTooLong,
    RankState,
    RankWatch,
    unfit_hosts,
)
from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.training.trainer_messages import AttemptFailed, RequestFailed

N1, N2 = RankState("n1", "1"), RankState("n2", "1")
FAULT = CodeFault("RuntimeError", "", "job.py", 7)
NOTICED = RequestFailed("RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer", fault=FAULT)


def test_ranks_may_start_one_by_one_until_the_wait_is_over():
    watch = RankWatch(2, 600.0, 0.0)
    assert not any(watch.look({0: replace(N1, beat=now)}, None, now) for now in range(601))
    with pytest.raises(QueueTooLong, match="1 of 2 ranks have started in 10 minutes"):
        watch.look({}, None, 601.0)
    assert watch.look({1: N2}, None, 602.0)


def test_a_silent_rank_fails_the_attempt():
    watch = RankWatch(2, 600.0, 0.0)
    watch.look({0: N1, 1: N2}, None, 0.0)
    assert watch.look({0: replace(N1, beat=1)}, None, SILENT_S_MAX)
    with pytest.raises(HostsFailed, match="a rank on n2 has been silent"):
        watch.look({1: N2}, None, SILENT_S_MAX + 1)


@pytest.mark.parametrize(("status", "after_s"), [(None, CAUSE_S_MAX), (137, 0.1)])
def test_the_code_is_not_blamed_for_noticing_that_another_rank_is_gone(status, after_s):
    watch = RankWatch(2, 600.0, 0.0)
    assert watch.look({0: replace(N1, failure=NOTICED), 1: N2}, None, 0.0)
    with pytest.raises(HostsFailed, match="a rank was killed") as raised:
        watch.look({}, status, after_s)
    assert raised.value.fault is None


def test_the_error_of_the_code_is_raised_instead_of_those_that_follow_from_it():
    states = {0: replace(N1, failure=NOTICED), 1: replace(N2, failure=RequestFailed("no shape", fault=FAULT))}
    with pytest.raises(AttemptFailed, match="rank 1 on n2: no shape") as raised:
        RankWatch(2, 600.0, 0.0).look(states, 1, 0.0)
    assert raised.value.fault == FAULT


def test_a_wrong_use_of_nccl_is_an_error_of_the_code():
    failure = RequestFailed("NCCL error in ProcessGroupNCCL.cpp: ncclInvalidUsage", fault=FAULT)
    with pytest.raises(AttemptFailed) as raised:
        RankWatch(1, 600.0, 0.0).look({0: replace(N1, failure=failure)}, 1, 0.0)
    assert raised.value.fault == FAULT


def test_a_launcher_that_succeeds_without_starting_ranks_fails_the_attempt():
    with pytest.raises(HostsFailed, match="0 of 2 ranks had started"):
        RankWatch(2, 600.0, 0.0).look({}, 0, 0.0)


def test_hosts_with_another_version_or_without_data_are_named():
    states = [N1, replace(N2, version="2"), RankState("n3", "1", missing=("/data",))]
    assert unfit_hosts(states, "1") == ["Atoll 2 instead of 1 is on n2", "/data cannot be read on n3"]
