"""Beside a GPU, threads load the data."""

import threading

import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset, Subset

from agent.workers.data.images.image_dataset import ImageDataset
from agent.workers.data.images.image_files import ImageFiles
from agent.workers.training.dataloader_patch import load_without_workers
from agent.workers.training.default_loop import pairs_of


@pytest.fixture(autouse=True)
def gpu_and_four_threads(monkeypatch):
    for method in ("__init__", "__iter__"):
        monkeypatch.setattr(DataLoader, method, getattr(DataLoader, method))
    load_without_workers()
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    before = torch.get_num_threads()
    torch.set_num_threads(4)
    yield
    after = torch.get_num_threads()
    torch.set_num_threads(before)
    assert after == 4


class Rows(Dataset):
    thread_safe = True

    def __init__(self, work=int):
        self.work, self.threads = work, {}

    def __len__(self):
        return 7

    def __getitem__(self, row):
        self.threads[threading.get_ident()] = torch.get_num_threads()
        self.work(row)
        return row


def test_batches_are_loaded_at_once_within_the_granted_threads_and_come_in_order():
    together = threading.Barrier(3, timeout=60)
    rows = Rows(lambda row: row < 6 and together.wait())
    found = [(int(batch), torch.get_num_threads()) for batch in DataLoader(Subset(rows, range(7)), num_workers=8)]
    assert found == [(row, 1) for row in range(7)]
    assert sorted(rows.threads.values()) == [1, 1, 1]


@pytest.mark.parametrize(("workers", "has_gpu"), [(0, True), (2, False)])
def test_one_thread_loads_without_workers_or_without_a_gpu(workers, has_gpu, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpu)
    assert len([*DataLoader(rows := Rows(), num_workers=workers)]) == 7
    assert [*rows.threads] == [threading.get_ident()]


def test_a_data_set_that_does_not_call_itself_thread_safe_stays_in_one_thread(monkeypatch):
    monkeypatch.delattr(Rows, "thread_safe")
    with pytest.warns(UserWarning, match="thread_safe = True"):
        assert len([*DataLoader(rows := Rows(), num_workers=2)]) == 7
    assert [*rows.threads] == [threading.get_ident()]


def test_an_error_reaches_the_loop_and_an_early_end_frees_the_threads():
    with pytest.raises(ZeroDivisionError):
        list(DataLoader(Rows(lambda row: 1 / (row - 3)), num_workers=2))
    assert 2 in map(int, DataLoader(Rows(), num_workers=2))
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("loading")]


def test_the_default_loop_decodes_at_once_and_transforms_in_order(tmp_path, monkeypatch):
    files = [tmp_path / f"{row}.png" for row in range(6)]
    for row, file in enumerate(files):
        Image.new("L", (2, 2), row).save(file)
    together, decode, seen = threading.Barrier(3, timeout=60), ImageFiles.picture, []
    monkeypatch.setattr(ImageFiles, "picture", lambda *given: (together.wait(), decode(*given))[1])
    images = ImageFiles(tmp_path, files, 1, is_deep=False, size=None)
    data = ImageDataset(images, 6, [*range(6)], lambda image: seen.append(image.getpixel((0, 0))) or image)
    inputs, targets = pairs_of(data, slice(6))
    assert inputs[:, 0, 0, 0].tolist() == targets.tolist() == seen == [*range(6)]
