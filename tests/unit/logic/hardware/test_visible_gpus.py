"""Which GPUs ``CUDA_VISIBLE_DEVICES`` leaves."""

import pytest

from agent.logic.hardware.visible_gpus import training_gpus, visible_gpus

UUID = "GPU-8932f937-d72c-4106-c12f-20bd9faed9f6"
MIG = "MIG-b69d83be-5e3b-5f2c-9f2d-5a1f4c3c1a2b"


@pytest.mark.parametrize(
    ("setting", "visible"),
    [
        (None, ("0", "1", "2")),
        ("", ()),
        ("-1", ()),
        ("2, 0", ("2", "0")),
        ("1,3,0", ("1",)),
        (f"{UUID},{MIG}", (UUID, MIG)),
        ("none", ()),
    ],
)
def test_the_variable_names_the_gpus_that_a_program_may_use(setting: str | None, visible: tuple[str, ...]) -> None:
    assert visible_gpus(setting, 3) == visible


def test_training_gets_only_gpus_that_the_agent_may_use():
    assert training_gpus(None, 2, 2) == ("2", "3")
    assert training_gpus("2,5,7", 5, 2) == training_gpus("2,5,7", 1, 2) == ("5", "7")
    assert training_gpus("MIG-a,MIG-b", 1, 1) == ("MIG-b",)
    assert training_gpus("", 0, 1) == training_gpus("0", 0, 2) == training_gpus(None, -1, 1) == ()
