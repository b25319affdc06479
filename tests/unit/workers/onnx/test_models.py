"""Sessions are unloaded and loaded again within the memory limit, and every request is answered."""

import os
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import onnx
import pytest
from onnx import TensorProto, parser

from agent.foundation.errors import AtollError, Busy, Malformed
from agent.logic.distribution.manifest import digest_of_data
from agent.logic.serving.shared_memory_doorbell import InferRing
from agent.workers.onnx import models as inference_models
from agent.workers.onnx import providers, session_opening
from agent.workers.onnx.models import MemoryReader, ModelLoader
from agent.workers.onnx.scheduler import Runner
from agent.workers.onnx.session_opening import SessionOpener
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.model_files import Source, Weights
from agent.workers.runtime.request_state import GatewayConnection, Work
from tests.unit.virtual_time import block_until
from tests.unit.workers.fake_gateway import TURN


class Notes:
    """Stands in for shared memory; records the running models."""

    def __init__(self) -> None:
        self.running: dict[int, bytes | None] = {}

    def note_running(self, slot: int, key: bytes | None) -> None:
        self.running[slot] = key


LINK = GatewayConnection(cast("Any", None), cast("Any", Notes()))


class Tape:
    """Stands in for a runner; records what it is given."""

    def __init__(self) -> None:
        self.models: dict[bytes, Any] = {}
        self.on_evicted: Callable[[list[Work]], bool] = lambda _: False
        self.given: list[Work] = []
        self.failed: list[tuple[Work, BaseException]] = []

    def put(self, works: list[Work]) -> None:
        self.given += works

    def fail(self, work: Work, error: BaseException) -> None:
        self.failed.append((work, error))

    def trim_soon(self) -> None:
        pass


class Gauge(MemoryReader):
    """Every session takes nothing that can be measured: what counts is the file's size."""

    left = 0.5

    def __init__(self) -> None:
        pass

    def held_bytes(self) -> int:
        return 0

    def available_share(self) -> float:
        return self.left

    def spare_bytes(self) -> int:
        return round((self.left - 0.1) * 1e9)


def model(body: str) -> bytes:
    text = f'<ir_version: 8, opset_import: ["" : 13]> g (float[N] x) => (float[N] y) {{ {body} }}'
    content: bytes = parser.parse_model(text).SerializeToString()
    return content


def source(folder: Path, name: str, body: str = "y = Neg(x)") -> Source:
    content = model(body)
    path = folder / name
    path.write_bytes(content)
    return Source(os.open(path, os.O_RDONLY), digest_of_data(content), name, "1", "berlin", ())


def with_weights(folder: Path, content: bytes) -> Source:
    """A model that adds the four numbers of its external data file."""
    weight = TensorProto(name="w", data_type=TensorProto.FLOAT, dims=[4])
    weight.data_location = TensorProto.EXTERNAL
    weight.external_data.add(key="location", value="m.data")
    made = onnx.load_model_from_string(model("y = Add(x, w)"))
    made.graph.initializer.append(weight)
    graph, data = folder / "m", folder / "w"
    graph.write_bytes(made.SerializeToString())
    data.write_bytes(content)
    digest = digest_of_data(graph.read_bytes())
    weights = Weights(os.open(data, os.O_RDONLY), digest_of_data(content))
    descriptor = os.open(graph, os.O_RDONLY)
    return Source(descriptor, digest, "m", "1", "berlin", (), weights=weights)


def work(key: bytes) -> Work:
    return Work(LINK, InferRing(1, 0, 0, 0, None, key, 9.0, 0.0, TURN), 9.0)


@pytest.fixture
def tape() -> Tape:
    return Tape()


@pytest.fixture
def models(tape: Tape) -> ModelLoader:
    """With room for two."""
    return ModelLoader(cast("Runner", tape), Gauge(), 5 * len(model("y = Neg(x)")) // 2)


def test_the_session_used_longest_ago_is_let_go_and_comes_back_when_asked_for(
    models: ModelLoader, tape: Tape, tmp_path: Path
) -> None:
    for name in ("a", "b"):
        models.add(name.encode(), source(tmp_path, name))
    tape.models[b"a"].used_at = time.monotonic() + 1
    models.add(b"c", source(tmp_path, "c"))
    assert set(tape.models) == {b"a", b"c"}
    waiting = [work(b"b"), work(b"b")]
    assert tape.on_evicted(waiting)
    block_until(lambda: len(tape.given) == 2)
    assert b"b" in tape.models
    assert len(tape.models) == 2, "another one had to go"


def test_a_model_that_kills_the_process_when_it_comes_back_can_be_blamed(
    models: ModelLoader, tape: Tape, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("a", "b", "c"):
        models.add(name.encode(), source(tmp_path, name))
    notes = cast("Notes", LINK.slots)
    noted: list[dict[int, bytes | None]] = []
    inner = providers.open_session

    def open_session(*given: Any, **named: Any) -> Any:
        noted.append(dict(notes.running))
        return inner(*given, **named)

    monkeypatch.setattr(session_opening, "open_session", open_session)
    assert tape.on_evicted([work(b"a")])
    block_until(lambda: len(tape.given) == 1)
    assert noted == [{0: b"a"}]
    assert notes.running == {0: None}


def test_what_is_larger_than_all_the_memory_set_aside_is_served_alone(tape: Tape, tmp_path: Path) -> None:
    models = ModelLoader(cast("Runner", tape), Gauge(), 1)
    for name in ("a", "b"):
        models.add(name.encode(), source(tmp_path, name))
    assert set(tape.models) == {b"b"}


def test_an_unknown_model_is_not_waited_for(models: ModelLoader, tape: Tape, tmp_path: Path) -> None:
    assert not tape.on_evicted([work(b"never")])
    models.add(b"a", source(tmp_path, "a"))
    models.remove(b"a")
    assert not tape.on_evicted([work(b"a")])
    assert tape.models == {}


def test_a_cold_model_whose_file_was_spoilt_answers_that_it_cannot_be_loaded(
    models: ModelLoader, tape: Tape, tmp_path: Path
) -> None:
    for name in ("a", "b", "c"):
        models.add(name.encode(), source(tmp_path, name))
    (tmp_path / "a").write_bytes(b"spoilt")
    assert tape.on_evicted([work(b"a")])
    block_until(lambda: bool(tape.failed))
    ((_, error),) = tape.failed
    assert isinstance(error, Busy)
    assert "digest" in str(error)


def test_a_refused_model_leaves_the_former_one_in_service(models: ModelLoader, tape: Tape, tmp_path: Path) -> None:
    models.add(b"a", source(tmp_path, "a"))
    former = tape.models[b"a"]
    broken = source(tmp_path, "broken")
    os.truncate(tmp_path / "broken", 10)
    with pytest.raises(Malformed):
        models.add(b"a", broken)
    (tmp_path / "text").write_bytes(b"no model")
    digest = digest_of_data(b"no model")
    descriptor = os.open(tmp_path / "text", os.O_RDONLY)
    with pytest.raises(LoadRefused):
        models.add(b"a", Source(descriptor, digest, "a", "1", "berlin", ()))
    assert tape.models[b"a"] is former
    for closed in (broken.descriptor, descriptor):
        with pytest.raises(OSError, match="Bad file"):
            os.fstat(closed)


def test_another_model_under_the_same_key_takes_the_place_of_the_former(
    models: ModelLoader, tape: Tape, tmp_path: Path
) -> None:
    first = source(tmp_path, "first")
    models.add(b"a", first)
    former = tape.models[b"a"]
    models.add(b"a", source(tmp_path, "second", "y = Relu(x)"))
    assert tape.models[b"a"] is not former
    with pytest.raises(OSError, match="Bad file"):
        os.fstat(first.descriptor)


def test_weights_in_a_second_file_are_loaded_again_after_an_eviction(
    models: ModelLoader, tape: Tape, tmp_path: Path
) -> None:
    given = with_weights(tmp_path, np.arange(4, dtype=np.float32).tobytes())
    models.add(b"a", given)
    del tape.models[b"a"]
    assert models.reload([work(b"a")])
    block_until(lambda: len(tape.given) == 1)
    (found,) = tape.models[b"a"].session.run_plain({"x": np.ones(4, np.float32)})
    assert found.tolist() == [1, 2, 3, 4]
    models.remove(b"a")
    for descriptor in given.descriptors:
        with pytest.raises(OSError, match="Bad file"):
            os.fstat(descriptor)


def test_weights_that_are_damaged_missing_or_too_short_are_refused(models: ModelLoader, tmp_path: Path) -> None:
    given = with_weights(tmp_path, bytes(16))
    (tmp_path / "w").write_bytes(bytes(15) + b"x")
    with pytest.raises(Malformed, match="weights does not match its digest"):
        models.add(b"a", given)
    for content, told in ((bytes(15), "out of bounds"), (b"", "is empty")):
        with pytest.raises(AtollError, match=told):
            models.add(b"a", with_weights(tmp_path, content))
    with pytest.raises(LoadRefused, match=r"'m\.data', that was not published"):
        models.add(b"a", replace(with_weights(tmp_path, bytes(16)), weights=None))


def test_the_number_of_models_is_bounded(models: ModelLoader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inference_models, "FILES_MAX", 1)
    models.add(b"a", source(tmp_path, "a"))
    with pytest.raises(AtollError, match="have 1 files"):
        models.add(b"b", source(tmp_path, "b"))
    models.add(b"a", source(tmp_path, "again"))


def test_idle_sessions_go_when_the_machine_is_short_of_memory(
    models: ModelLoader, tape: Tape, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("a", "b"):
        models.add(name.encode(), source(tmp_path, name))
    tape.models[b"a"].used_at -= 1000
    models._evict_idle()
    assert set(tape.models) == {b"a", b"b"}, "there is room"
    monkeypatch.setattr(Gauge, "left", 0.01)
    models._evict_idle()
    assert set(tape.models) == {b"b"}
    assert tape.on_evicted([work(b"a")])
    block_until(lambda: len(tape.given) == 1)


def test_requests_are_joined_only_where_rows_stay_apart(models: ModelLoader, tape: Tape, tmp_path: Path) -> None:
    models.add(b"a", source(tmp_path, "a"))
    mixing = models.add(b"b", source(tmp_path, "b", "y = Softmax<axis = 0>(x)"))
    assert tape.models[b"a"].sizes.may_join
    assert not tape.models[b"b"].sizes.may_join
    assert "Softmax" in mixing.alone


def test_a_loaded_model_follows_a_change_of_the_trusted_names(models, tape, tmp_path):
    models.add(b"a", source(tmp_path, "a"))
    models.add(b"b", source(tmp_path, "b", "y = Softmax<axis = 0>(x)"))
    for trusted, joined in ((["*"], [True, True]), ([], [True, False])):
        models.trust(trusted)
        assert [tape.models[key].sizes.may_join for key in (b"a", b"b")] == joined


def test_memory_is_read_from_the_kernel() -> None:
    memory = MemoryReader()
    assert 1 << 20 < memory.held_bytes() < 1 << 40
    assert 0.0 < memory.available_share() < 1.0


def test_a_model_that_answers_its_golden_question_wrongly_is_refused_and_the_former_serves_on(
    models: ModelLoader, tape: Tape, tmp_path: Path
) -> None:
    good = models.add(b"a", source(tmp_path, "a")).session
    golden = (
        '{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [1]}],'
        '"outputs": [{"name": "y", "datatype": "FP32", "shape": [1], "data": [1]}]}'
    )
    with pytest.raises(LoadRefused, match=r"fails its smoke test \(golden question\)"):
        models.add(b"a", replace(source(tmp_path, "b"), golden=golden))
    assert tape.models[b"a"].session is good


# --- fused operators -----------------------------------------------------------------------------
NEGATES = (
    '{"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [1]}],'
    '"outputs": [{"name": "y", "datatype": "FP32", "shape": [1], "data": [-1]}], "tolerance": 0}'
)
ROUNDS = "k = Constant<value_float = -1.000001>() y = Mul(x, k)"


def fuse_into(monkeypatch: pytest.MonkeyPatch, body: str) -> None:
    monkeypatch.setattr(session_opening, "with_fused_operators", lambda _: model(body))


def answer_of(session: Any) -> float:
    return session.run_plain({"x": np.ones(1, np.float32)})[0].item()


@pytest.mark.parametrize(
    ("has_fusion", "may_fuse", "expected"), [(None, False, -1), (None, True, 1), (False, True, -1), (True, False, 1)]
)
def test_operators_are_fused_as_the_operator_says_or_else_as_the_push_has_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_fusion: Any, may_fuse: Any, expected: int
) -> None:
    fuse_into(monkeypatch, "y = Abs(x)")
    tape = Tape()
    models = with_cores(tape, has_fusion=has_fusion)
    models.add(b"a", replace(source(tmp_path, "m"), may_fuse=may_fuse))
    ask_for_parallel(models, tape, b"a")
    loaded = tape.models[b"a"]
    assert answer_of(loaded.session) == answer_of(loaded.parallel) == expected


def test_a_model_that_misses_its_golden_question_when_fused_is_served_as_it_is(
    models: ModelLoader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fuse_into(monkeypatch, ROUNDS)
    opened = models.add(b"a", replace(source(tmp_path, "m"), may_fuse=True, golden=NEGATES))
    assert answer_of(opened.session) == -1


@pytest.mark.parametrize(
    ("body", "golden", "expected"),
    [(ROUNDS, "", True), (ROUNDS, NEGATES, False), ("y = Abs(x)", "", False), ("", "", False)],
)
def test_a_trial_allows_fusion_that_changes_answers_only_by_rounding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, golden: str, expected: Any
) -> None:
    if body:
        fuse_into(monkeypatch, body)
    models = ModelLoader(cast("Runner", Tape()), Gauge(), 1 << 20, compares_fusion=True)
    assert models.add(b"a", replace(source(tmp_path, "m"), golden=golden)).may_fuse == expected


# --- second sessions -----------------------------------------------------------------------------
SIZE = len(model("y = Neg(x)"))


def with_cores(tape: Any, sessions: int = 100, parallel: int = 100, **more: Any) -> ModelLoader:
    """With room for so many sessions in all, and so many second ones."""
    opener = SessionOpener(quiet_threads=3, **more)
    return ModelLoader(tape, Gauge(), sessions * SIZE, opener=opener, parallel_bytes=parallel * SIZE)


def ask_for_parallel(models: ModelLoader, tape: Any, *keys: bytes) -> list[bytes]:
    """Return the models that have a second session afterwards."""
    for key in keys:
        tape.on_slow(key)
    done = threading.Event()
    models.call_soon(done.set)
    assert done.wait(60)
    return [key for key, loaded in tape.models.items() if loaded.parallel is not None]


def add_all(models: ModelLoader, folder: Path, names: str) -> None:
    for name in names:
        models.add(name.encode(), source(folder, name))


def test_a_second_session_is_made_when_it_is_asked_for_and_for_the_next_version_at_once(
    tape: Tape, tmp_path: Path
) -> None:
    models = with_cores(tape)
    add_all(models, tmp_path, "ab")
    assert ask_for_parallel(models, tape, b"a") == [b"a"]
    loaded = tape.models[b"a"]
    options = [session._session.get_session_options() for session in (loaded.session, loaded.parallel)]
    assert [option.intra_op_num_threads for option in options] == [1, 3]
    loaded.choice.record_single(4, 1e6)
    models.add(b"a2", replace(source(tmp_path, "a"), version="2"))
    assert ask_for_parallel(models, tape) == [b"a", b"a2"]
    assert tape.models[b"a2"].choice.is_worthwhile(4, 0.0)


def test_the_next_version_takes_the_place_of_a_second_session_if_there_is_only_one(tape: Tape, tmp_path: Path) -> None:
    models = with_cores(tape, parallel=1)
    add_all(models, tmp_path, "a")
    assert ask_for_parallel(models, tape, b"a") == [b"a"]
    models.add(b"a2", replace(source(tmp_path, "a"), version="2"))
    assert ask_for_parallel(models, tape, b"a") == [b"a2"]


def test_a_second_session_with_other_answers_is_not_used_or_tried_again(tape: Tape, tmp_path: Path) -> None:
    models = with_cores(tape)
    session = models.add(b"a", source(tmp_path, "a", "y = RandomNormalLike(x)")).session
    for _ in range(10):  # both sessions begin with the same numbers
        answer_of(session)
    assert ask_for_parallel(models, tape, b"a") == []
    assert tape.models[b"a"].asks_at == float("inf")


def test_the_limit_of_the_control_group_counts_for_spare_memory(tmp_path: Path) -> None:
    for folder in (group := tmp_path / "sys/fs/cgroup/atoll", own := tmp_path / "proc/self"):
        folder.mkdir(parents=True)
    (own / "cgroup").write_text("0::/atoll\n")
    (group / "memory.stat").write_text("anon 500\nfile 400\nshmem 200\n")
    (group / "memory.max").write_text("1000\n")
    memory = MemoryReader(tmp_path)
    assert memory.spare_bytes() == 300
    (group / "memory.max").write_text("max\n")
    assert memory.spare_bytes() > 1000


def test_a_second_session_replaces_only_one_that_is_idle(tape: Tape, tmp_path: Path) -> None:
    models = with_cores(tape, parallel=2)
    add_all(models, tmp_path, "abc")
    assert ask_for_parallel(models, tape, b"a", b"b", b"c") == [b"a", b"b"]
    assert time.monotonic() < tape.models[b"c"].asks_at < float("inf")
    tape.models[b"b"].used_at -= 2 * inference_models.IDLE_AFTER_S
    assert ask_for_parallel(models, tape, b"c") == [b"a", b"c"]


def test_second_sessions_give_way_to_other_models_and_when_memory_is_short(tape: Tape, tmp_path: Path) -> None:
    models = with_cores(tape, sessions=4)
    add_all(models, tmp_path, "ab")
    assert ask_for_parallel(models, tape, b"a", b"b") == [b"a", b"b"]
    add_all(models, tmp_path, "c")
    assert ask_for_parallel(models, tape, b"c") == [b"b"]
    cast("Gauge", models._memory).left = 0.01
    models._evict_idle()
    assert ask_for_parallel(models, tape, b"a") == []
    assert [*tape.models] == [b"a", b"b", b"c"]


def test_weights_beyond_the_free_memory_are_refused_before_they_are_read(tape: Tape, tmp_path: Path) -> None:
    with (tmp_path / "weights").open("wb") as file:
        file.truncate(250 << 30)
    memory = MemoryReader()
    if memory.obtainable_bytes() > 250 << 30:
        memory.obtainable_bytes = lambda: 64 << 30
    weights = Weights(os.open(tmp_path / "weights", os.O_RDONLY), bytes(32))
    huge = replace(source(tmp_path, "huge"), weights=weights)
    with pytest.raises(LoadRefused, match=r"memory does not suffice: its weights take 250\.0 GiB"):
        ModelLoader(cast("Runner", tape), memory, 1).add(b"huge", huge)
