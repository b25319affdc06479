"""Messages to the process that runs the code of a model, before it has any; ``tests/process`` runs the whole."""

import os
import threading
from pathlib import Path

from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.wire.worker_messages import FROM_WORKER, TO_WORKER, LivenessCheck, LoadModel, ModelRefused, Pong
from agent.workers.python_models.python_model_worker import PREFIX, CodeWorker
from agent.workers.runtime.control_channel import ControlChannel
from agent.workers.runtime.process_folder import make_process_folder


def test_a_damaged_file_is_refused_and_the_process_stays(tmp_path: Path) -> None:
    ours, theirs = map(BlockingChannel, pair())
    worker = threading.Thread(target=CodeWorker(ControlChannel(theirs), tmp_path).run)
    worker.start()
    load = LoadModel(b"12345678", "m", "1", "berlin", bytes(32), ())
    with (tmp_path / "bundle").open("wb+") as file:
        for message, answer in (
            (load, ModelRefused(load.key, "the model's file does not match its digest")),
            (LivenessCheck(), Pong()),
        ):
            ours.send(TO_WORKER.pack(message), [file.fileno()])
            frame = ours.receive()
            assert frame is not None
            assert FROM_WORKER.unpack(frame[0]) == answer
    ours.close()
    worker.join(10)
    assert not worker.is_alive()
    theirs.close()


def test_folders_of_ended_processes_are_removed(tmp_path: Path) -> None:
    mine = make_process_folder(tmp_path, PREFIX)
    ended = tmp_path / f"atoll-code-{2**22 + 1}-x"  # above Linux's largest process id
    (ended / "deep").mkdir(parents=True)
    other = make_process_folder(tmp_path, PREFIX)
    assert sorted(tmp_path.iterdir()) == sorted([mine, other])
    assert str(os.getpid()) in mine.name
    assert mine.stat().st_mode & 0o777 == 0o700
