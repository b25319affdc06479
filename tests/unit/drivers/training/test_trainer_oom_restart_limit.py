import pytest

from agent.drivers.training.trainer_oom_restart_limit import LOSSES_MAX, TRAINER_BYTES_LEAST, TrainerMemoryLimits
from agent.logic.training.trainer_messages import OutOfMemory

KILLED = OutOfMemory("MemoryError: Anna", summary="the trainer was killed by SIGKILL")


def test_a_job_that_loses_one_trainer_after_the_other_is_left_alone_and_reported() -> None:
    memory = TrainerMemoryLimits(200_000_000)
    for _ in range(LOSSES_MAX):
        memory.check("a-00000001")
        memory.lost("a-00000001", KILLED)
    with pytest.raises(OutOfMemory, match="until the site restarts") as raised:
        memory.check("a-00000001")
    assert raised.value.summary == "OutOfMemory: its trainers were lost"
    (report,) = memory.reports()
    assert "job a-00000001: the trainer was killed by SIGKILL, 3 times" in report
    assert "raise [training] memory_bytes, which is 200,000,000" in report
    memory.check("b-00000001")


def test_one_that_works_in_between_is_started_again_and_reported_all_the_same() -> None:
    memory = TrainerMemoryLimits(None)
    for _ in range(LOSSES_MAX - 1):
        memory.lost("a-00000001", KILLED)
    assert "MemoryMax" in memory.reports()[0]
    memory.succeeded("a-00000001")
    memory.lost("a-00000001", KILLED)
    memory.check("a-00000001")
    (report,) = memory.reports()
    assert "3 times; give this machine" in report
    memory.ended("a-00000001")
    assert memory.reports() == []


def test_a_limit_that_pytorch_alone_exceeds_is_told_before_any_job() -> None:
    assert TrainerMemoryLimits(None).too_small == ""
    assert TrainerMemoryLimits(TRAINER_BYTES_LEAST).reports() == []
    (report,) = TrainerMemoryLimits(100 << 20).reports()
    assert "memory_bytes is 100 MiB, too little for any job: PyTorch alone takes 180" in report


def test_who_is_refused_memory_hears_what_to_change() -> None:
    told = TrainerMemoryLimits(300 << 20).with_remedy(OutOfMemory("refused", summary="short"))
    assert "raise [training] memory_bytes, which is 314,572,800" in str(told)
    assert told.summary == "short"
