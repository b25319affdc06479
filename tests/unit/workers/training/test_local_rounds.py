"""Which samples of a shared dataset a round reports as used."""

import pytest

from agent.logic.bundles.code_bundle import words
from agent.logic.training.code_report_filter import NO_BATCH, summary_for_others
from agent.logic.training.trainer_messages import AttemptFailed, LoadRequest, LocalData, PrepareRequest, Rank
from agent.wire.training_work import Span, first_samples
from agent.workers.training.batch_sources import Division
from agent.workers.training.trainer import Trainer
from tests.shard_files import numbered, write_shards
from tests.unit.workers.training.rounds_bench import Site, restored_torch  # noqa: F401

SPANS = (Span(0, 1, 5, 7), Span(0, 0, 0, 10))
LOAD = """
def load(table):
    if table.is_training:
        seen.extend(table.sample_ids.tolist())
    numbers = table["number"][:, None] / 50
    return numbers.repeat(1, 2), numbers
"""
NORMALISED = "def model():\n    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))\n"
LOOP = "def train(model, data, run):\n    for _ in run.batches(data):\n        {}\n"


class SharedSite(Site):
    def __init__(self, folder, code, **keys):
        super().__init__(folder, LOAD + code, dataset="shared:numbers", **{"round_steps": 9, **keys})

    def restart(self):
        numbered(self.folder / "shards", [20, 20], [4])
        self.trainer = Trainer(self.folder)
        self.ask(PrepareRequest(self.job, LocalData(str(self.folder / "shards"), shuffle_key="a")), "bundle")
        self.trainer.answer(LoadRequest(), [])


@pytest.mark.parametrize(
    ("code", "keys", "quota", "used"),
    [
        (LOOP.format("pass"), {}, 0, 17),
        (LOOP.format("pass"), {"round_steps": 2, "batch": 7}, 0, 14),
        (LOOP.format("break"), {}, 0, 8),
        ("", {"round_steps": 1}, 0, 8),
        (NORMALISED, {}, 0, 17),
        ("def train(model, data): pass", {}, 11, 11),
    ],
    ids=["samples end", "steps end", "break", "default loop", "BatchNorm", "without run"],
)
def test_exactly_the_samples_that_the_code_has_got_are_used(tmp_path, code, keys, quota, used):
    site = SharedSite(tmp_path, code, **keys)
    reply = site.train(1, spans=SPANS, quota=quota)
    assert len(site.seen) == len(set(site.seen)) == reply.work.amount == used
    assert reply.spans == first_samples(SPANS, used)


def test_an_interrupted_round_begins_again_from_its_parameters_and_its_first_sample(tmp_path):
    step = "model[2].bias.data += 1\n        assert run.step < 1 or len(seen) > 17"
    site = SharedSite(tmp_path, LOOP.format(step))
    with pytest.raises(AttemptFailed):
        site.train(1, spans=SPANS)
    assert site.train(1, spans=SPANS).spans == SPANS
    assert site.seen[17:] == site.seen[:17]
    assert site.parameters(1)["2.bias"].item() == pytest.approx(site.parameters(0)["2.bias"].item() + 2)


def test_a_checkpoint_of_other_samples_is_not_resumed(tmp_path):
    site = SharedSite(tmp_path, "names = []\ndef train(model, data, checkpoint):\n    names.append(checkpoint.name)")
    for spans, quota in ((SPANS, 5), (SPANS, 5), (SPANS, 6), (SPANS[::-1], 5)):
        site.train(1, spans=spans, quota=quota)
    first, again, *others = site.variable("names")
    assert first == again
    assert len({first, *others}) == 3


def test_a_loop_over_other_data_is_no_round_of_the_shared_dataset(tmp_path):
    site = SharedSite(tmp_path, "def train(model, data, run):\n    [*run.batches(torch.zeros(9))]")
    with pytest.raises(AttemptFailed, match=NO_BATCH[:24]):
        site.train(1, spans=SPANS)


def test_a_lone_last_sample_joins_the_last_step_of_the_round(tmp_path):
    loop = "def train(model, data, run):\n    for inputs, _ in run.batches(data):\n        model(inputs)"
    reply = SharedSite(tmp_path / "run", NORMALISED + loop, round_steps=2).train(1, spans=SPANS)
    assert (reply.spans, reply.work.steps) == (SPANS, 2)
    assert SharedSite(tmp_path / "quota", "def train(model, data): pass").train(1, spans=SPANS, quota=16).spans == SPANS


@pytest.mark.parametrize(
    ("rows", "size", "processes", "batches"),
    [(33, 16, 1, [16, 17]), (34, 16, 1, [16, 16, 2]), (35, 16, 2, [16, 19]), (2, 1, 1, [1, 1]), (1, 16, 1, [1])],
)
def test_no_process_gets_a_single_row_unless_the_job_asks_for_it(rows, size, processes, batches):
    division = Division(size, Rank(0, processes))
    assert [division.next_rows(rows - sum(batches[:done])) for done in range(len(batches))] == batches
    assert division.count_batches(rows) == len(batches)


class SiteWithGaps(Site):
    """Sample 7 lacks ``a``, which ``load`` replaces, and ``b``."""

    def restart(self):
        records = [{"a": row / 20, "b": 1.0, "y": 1.0} for row in range(20)]
        trained = [*records[:7], {"a": None, "b": None, "y": 1.0}, *records[8:]]
        write_shards(self.folder / "shards", [trained], [records], a="number", b="number", y="number")
        self.trainer = Trainer(self.folder)
        self.ask(PrepareRequest(self.job, LocalData(str(self.folder / "shards"), shuffle_key="a")), "bundle")
        self.trainer.answer(LoadRequest(), [])


def with_gaps(folder, b='table["b"]', more="") -> Site:
    load = f'def load(table):\n    return torch.stack([table["a"].nan_to_num(), {b}], 1), table["y"][:, None]\n'
    return SiteWithGaps(folder, load + more, dataset="shared:gaps", round_steps=9)


def test_the_default_loop_names_a_column_with_missing_values_before_the_first_round(tmp_path):
    with pytest.raises(AttemptFailed, match="column 'b' of the shared dataset has missing"):
        with_gaps(tmp_path)


@pytest.mark.parametrize(
    "code",
    [
        {"b": 'table["b"].nan_to_num()'},
        {"more": "whole = load\ndef load(table):\n    return [part[table['b'].isfinite()] for part in whole(table)]"},
    ],
    ids=["replaced", "left out"],
)
def test_code_that_copes_with_missing_values_trains(tmp_path, code):
    assert with_gaps(tmp_path, **code).train(1, spans=(Span(0, 0, 0, 20),)).work.amount == 20


def test_an_own_loop_that_diverges_on_a_missing_value_is_told_its_column_and_sample(tmp_path):
    site = with_gaps(tmp_path, more="def train(model, data):\n    model[2].bias.data += data[0].sum()")
    with pytest.raises(AttemptFailed, match="sample 7") as raised:
        site.train(1, spans=(Span(0, 0, 0, 20),))
    bundle = site.trainer._bundle
    assert summary_for_others(raised.value, bundle, words(bundle)).startswith("column 'b' of the shared dataset")
