"""``run`` in a job's ``train``, compared with loops of plain PyTorch."""

import json

import pytest
import torch

from agent.logic.training.code_report_filter import DIVERGED, NEEDS_RUN, NO_BATCH, NO_LOOP, RUN_WITH_EPSILON
from agent.logic.training.trainer_messages import AttemptFailed, EvaluateRequest, ExportRequest
from agent.wire.catalog_documents import Privacy
from tests.unit.workers.training.rounds_bench import ROWS, Site, assert_same, restored_torch  # noqa: F401

ADAMW = """
def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.AdamW(model.parameters(), lr=0.05))
    make = lambda: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
    scheduler = run.keep("scheduler", make, step=None if EVERY == 1 else run.step // EVERY)
    for inputs, targets in run.batches(data):
        seen.append((inputs, targets))
        loss = loss_of(model, inputs, targets)
        loss.backward()
        if run.step % EVERY == EVERY - 1:
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        run.report(loss=loss)
"""
RECORDING = """
def train(model, data, run):
    for batch in run.batches({source}):
        seen.extend(({first})[:, 0].mul(64).round().int().tolist())
"""
STREAM = """
class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data
    def __iter__(self):
        return zip(*self.data)
"""
SOURCES = {
    "tuple": ("data", "batch[0]"),
    "tensor": ("data[0]", "batch"),
    "dict": ('{"x": data[0], "names": ["n"] * 40}', 'batch["x"]'),
    "dataset": ("TensorDataset(*data)", "batch[0]"),
    "list of samples": ('[{"x": row} for row in data[0]]', 'batch["x"]'),
    "new loader": ("DataLoader(TensorDataset(*data), 8, shuffle=True)", "batch[0]"),
    "kept loader": ('run.keep("l", lambda: DataLoader(TensorDataset(*data), 8, shuffle=True))', "batch[0]"),
    "stream": ('DataLoader(run.keep("s", lambda: Stream(data)), 8)', "batch[0]"),
}


def recording(folder, source, **keys) -> Site:
    source, first = SOURCES[source]
    return Site(folder, STREAM + RECORDING.format(source=source, first=first), **keys)


@pytest.mark.parametrize("every", [1, 2], ids=["plain", "gradients accumulate across rounds"])
def test_rounds_with_a_kept_optimizer_and_scheduler_equal_one_uninterrupted_loop(tmp_path, every):
    site = Site(tmp_path, f"EVERY = {every}" + ADAMW + "def example():\n    return torch.zeros(2, 2)", round_steps=3)
    site.train(1, 2)
    site.ask(EvaluateRequest(), "0")
    if every == 1:
        site.ask(ExportRequest("model.onnx"), "1")
    reply = site.train(3, 4)

    model, losses = site.plain_model(), []
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
    for step, (inputs, targets) in enumerate(site.seen, 1):
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        losses.append(loss.item())
        if step % every == 0:
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    assert len(losses) == 12
    assert_same(site.parameters(4), model)
    assert (reply.work.amount, reply.work.unit, reply.work.steps) == (24, "samples", 3)
    assert reply.work.loss == pytest.approx(sum(losses[-3:]) / 3)


@pytest.mark.parametrize("source", SOURCES)
def test_each_pass_has_each_sample_once_wherever_the_rounds_end(tmp_path, source):
    site = recording(tmp_path, source, round_steps=2)
    site.train(1, 2, 3, 4, 5)
    first, second = site.seen[:ROWS], site.seen[ROWS:]
    assert len(set(first)) == ROWS
    assert sorted(first) == sorted(second)
    assert (first == second) == (source == "stream")


@pytest.mark.parametrize("source", SOURCES)
def test_without_a_length_a_round_has_the_jobs_epochs(tmp_path, source):
    site = recording(tmp_path, source, epochs=2)
    assert [site.train(number).work.amount for number in (1, 2)] == [2 * ROWS, 2 * ROWS]


@pytest.mark.parametrize("source", ["tuple", "new loader", "kept loader"])
def test_a_restart_keeps_the_position_and_a_repeated_round_gets_the_same_samples(tmp_path, source):
    whole = recording(tmp_path / "whole", source, round_steps=2)
    whole.train(1, 2, 3)
    site = recording(tmp_path / "restarted", source, round_steps=2)
    site.train(1)
    site.restart()
    site.train(2, 2, 3)
    assert site.seen == whole.seen[16:32] + whole.seen[16:]


def test_a_late_or_restarted_site_knows_the_global_step_and_that_it_has_kept_nothing(tmp_path, capsys):
    code = """
def train(model, data, run):
    kept = run.keep("rounds", list)
    kept.append(run.round)
    steps = [(run.step, run.progress) for _ in run.batches(data)]
    seen.append((run.is_restarted, kept[:], steps, run.step, run.steps))
"""
    site = Site(tmp_path, code, round_steps=2, rounds=4)
    site.train(1, 2)
    assert site.seen[1] == (False, [1, 2], [(2, 2 / 8), (3, 3 / 8)], 4, 8)
    assert "anew" not in capsys.readouterr().out
    site.restart()
    site.train(3, step=70, rounds=5)
    assert "round 3: run.keep makes its objects anew" in capsys.readouterr().out
    assert site.seen == [(True, [3], [(70, 4 / 10), (71, 5 / 10)], 72, 10)]


def test_a_schedule_for_steps_that_are_not_known_is_told_the_remedy(tmp_path):
    code = ADAMW.replace("CosineAnnealingLR(optimizer, 12)", "OneCycleLR(optimizer, 0.1, total_steps=run.steps)")
    with pytest.raises(AttemptFailed, match=r"from run\.progress"):
        Site(tmp_path, f"EVERY = 1{code}", round_seconds=100.0).train(1, seconds=1.0)


@pytest.mark.parametrize("fault", ["1 / 0", "model[0].bias.data.fill_(float('nan'))"])
def test_a_failed_attempt_leaves_nothing_behind(tmp_path, fault):
    failing = f"EVERY = 1{ADAMW}    if seen[0] is None:\n        {fault}\n"
    site, restarted = (Site(tmp_path / name, failing, round_steps=3) for name in ("failing", "restarted"))
    site.train(1)
    site.seen[0] = None
    with pytest.raises(AttemptFailed) as raised:
        site.train(2)
    assert raised.value.fault or raised.value.summary == DIVERGED
    site.seen.clear()
    site.train(2)
    restarted.train(1)
    restarted.restart()
    restarted.train(2)
    assert (site.folder / "2").read_bytes() == (restarted.folder / "2").read_bytes()


def test_the_model_is_built_once_and_evaluation_keeps_its_modes(tmp_path):
    code = """
def evaluate(model, data):
    seen.append((model, [layer.training for layer in model]))
    return {}

def train(model, data, run):
    run.keep("frozen", lambda: model[1].eval())
    seen.append((model, [layer.training for layer in model]))
"""
    site = Site(tmp_path, code)
    assert site.train(1, 2).work is None, "the update is weighted by the site's rows"
    site.ask(EvaluateRequest(), "2")
    site.train(3)
    evaluated, trained = [False] * 3, [True, False, True]
    assert [modes for _, modes in site.seen] == [evaluated, trained, evaluated, trained, evaluated, evaluated, trained]
    assert len({id(model) for model, _ in site.seen}) == 1


def test_a_break_counts_its_batch_and_the_next_loop_gets_the_rest(tmp_path):
    code = """
def train(model, data, run):
    for _ in run.batches(data):
        run.report(loss=1.0, tokens=30)
        break
    seen.append(run.step)
    for _ in run.batches(data, size=2):
        run.report(loss=torch.tensor(6.0), tokens=torch.tensor(10))
"""
    site = Site(tmp_path, code, round_steps=3)
    work = site.train(1).work
    assert (site.seen, work.steps, work.amount, work.unit, work.loss) == ([1], 3, 50, "tokens", 3.0)


def test_reporting_reads_no_tensor_during_the_steps(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.workers.training.trainer.PROGRESS_EVERY_S", float("inf"))
    code = """
def train(model, data, run):
    for _ in run.batches(data):  # such a tensor has no value to read
        run.report(loss=torch.ones((), device="meta"), tokens=torch.ones((), device="meta"))
    raise KeyboardInterrupt(f"after {run.step} steps")
"""
    with pytest.raises(AttemptFailed, match="after 5 steps"):
        Site(tmp_path, code).train(1)


def test_a_timed_round_ends_by_the_clock_and_tells_its_progress(tmp_path, monkeypatch):
    code = """
def train(model, data, run):
    for _ in run.batches(data):
        seen.append(run.epoch)
"""
    site = Site(tmp_path, code, round_seconds=100.0)
    monkeypatch.setattr("time.monotonic", lambda: 1e9 + len(site.seen))
    assert site.train(1, seconds=8.0).work.steps == 8
    assert site.seen == [0] * 5 + [1] * 3
    assert [(told.done, told.work.steps) for told in site.progress if told.work] == [(n / 8, n) for n in range(1, 9)]


def test_personal_layers_carry_over_and_a_repeated_round_starts_from_the_same(tmp_path):
    code = """
def train(model, data, run):
    seen.append(model[2].bias.item())
    model[2].bias.data += 1
"""
    site = Site(tmp_path, code, share=("0.*",))
    site.train(1, 1, 2, 2, 3)
    assert [round(bias - site.seen[0]) for bias in site.seen] == [0, 0, 1, 1, 2]


def test_fedprox_draws_a_kept_model_to_the_start_of_each_round(tmp_path):
    code = """
def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.SGD(model.parameters(), 0.1, momentum=0.5))
    for batch in run.batches(data):
        seen.append(batch)
        optimizer.zero_grad()
        loss_of(model, *batch).backward()
        optimizer.step()
"""
    site = Site(tmp_path, code, round_steps=3, proximal=2.0)
    site.train(1, 2)
    model = site.plain_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    for step, (inputs, targets) in enumerate(site.seen):
        if step % 3 == 0:
            start = [parameter.detach().clone() for parameter in model.parameters()]
        distance = sum((now - before).square().sum() for now, before in zip(model.parameters(), start, strict=True))
        optimizer.zero_grad()
        (torch.nn.functional.mse_loss(model(inputs), targets) + distance).backward()
        optimizer.step()
    torch.testing.assert_close(site.parameters(2), dict(model.state_dict()))


@pytest.mark.parametrize("correction", ["none", "scaffold"])
def test_the_default_loop_makes_the_rounds_steps_of_sgd(tmp_path, correction):
    site = Site(tmp_path, "", round_steps=3, batch=ROWS, learning_rate=0.1, correction=correction)
    assert site.train(1).work.steps == 3
    model = site.plain_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(site.data[0]), site.data[1]).backward()
        optimizer.step()
    update = site.parameters(1)
    for name, tensor in model.state_dict().items():
        torch.testing.assert_close(update.pop(name), tensor)
    for name, control in update.items():
        own = next(own for own in model.state_dict() if name.endswith(own))
        torch.testing.assert_close(control, (site.parameters(0)[own] - model.state_dict()[own]) / (3 * 0.1))
    assert bool(update) == (correction == "scaffold")


@pytest.mark.parametrize(
    ("signature", "arguments", "value"),
    [("run=3", {}, 3), ("run", {"run": "first"}, "first")],
    ids=["default", "value"],
)
def test_a_parameter_run_of_earlier_releases_keeps_its_value(tmp_path, signature, arguments, value):
    code = f"def train(model, data, {signature}):\n    seen.append((run, model))"
    site = Site(tmp_path, code, arguments=json.dumps(arguments))
    assert site.train(1, 2).work is None
    assert [run for run, _ in site.seen] == [value, value]
    assert site.seen[0][1] is not site.seen[1][1]


@pytest.mark.parametrize(
    ("code", "keys", "text"),
    [
        ("(model, data): pass", {"round_steps": 2}, NEEDS_RUN),
        ("(model, data, run): pass", {"round_seconds": 2.0}, NO_LOOP),
        ("(model, data, run): pass", {"privacy": Privacy(epsilon=1.0)}, RUN_WITH_EPSILON),
        ("(model, data, run): [*run.batches(iter([]))]", {"round_steps": 2}, NO_BATCH),
        ("(model, data, run): [*run.batches((data[0], data[1][:3]))]", {}, "columns of one length"),
        ("(model, data, run): [*run.batches(DataLoader(data[0]), size=2)]", {}, "leave out size"),
        ("(model, data, run): [*run.batches(data, size=0)]", {}, "positive integer"),
        ("(model, data, run): [*run.batches(None)]", {}, "cannot draw from NoneType"),
        ("(model, data, run): run.keep('model', model)", {}, "lambda"),
        ("(model, data, run): run.report(loss=data[0])", {}, "single numbers"),
        ("(model, data, run): run.report(tokens=-1)", {}, "add up to -1"),
    ],
)
def test_mistakes_are_explained(tmp_path, code, keys, text):
    with pytest.raises(AttemptFailed) as raised:
        Site(tmp_path, f"def train{code}", **keys).train(1)
    assert text in str(raised.value)


def test_a_decorator_of_an_earlier_release_still_passes_its_own_run(tmp_path):
    code = """
import functools

def tracked(function):
    return functools.wraps(function)(lambda model, data: function(model, data, run="tracker"))

train = tracked(lambda model, data, run: seen.append(run))
"""
    site = Site(tmp_path, code)
    site.train(1)
    assert site.seen == ["tracker"]


@pytest.mark.parametrize(
    "more",
    ["", 'def predict(model, inputs):\n    return {"y": model(torch.stack([inputs["a"], inputs["b"]], 1))[:, 0]}'],
    ids=["inputs from evaluate", "predict"],
)
def test_an_evaluate_that_takes_run_also_serves_the_export_and_predict(tmp_path, more):
    code = """
def load(table):  # a form in which only evaluate finds the inputs
    return {"rows": torch.stack([table["a"], table["b"]], 1), "y": table["y"][:, None]}

@torch.no_grad()
def evaluate(model, data, run):
    return {"error": loss_of(run.parallelize(model), data["rows"].to(run.device), data["y"])}

def train(model, data, run):
    pass
"""
    site = Site(tmp_path, code + more)
    assert "error" in dict(site.train(1).metrics)
    assert site.ask(ExportRequest("model.onnx"), "1").answers == ("predict" if more else "outputs")


def test_what_train_does_before_its_first_batch_does_not_shorten_a_timed_round(tmp_path, monkeypatch):
    code = """
def train(model, data, run):
    seen.extend(["a second of preparation"] * 20)
    for _ in run.batches(data):
        seen.append("a second of training")
"""
    site = Site(tmp_path, code, round_seconds=10.0)
    monkeypatch.setattr("time.monotonic", lambda: 1e9 + len(site.seen))
    work = site.train(1).work
    assert (work.steps, work.seconds) == (10, 10.0)


def test_a_lone_last_row_of_a_pass_joins_the_batch_before_it(tmp_path):
    code = "def train(model, data, run):\n    seen.extend(len(inputs) for inputs, _ in run.batches(data))"
    site = Site(tmp_path, code, batch=13, epochs=2)
    assert site.train(1).work.steps == 6
    assert site.seen == [13, 13, 14] * 2
