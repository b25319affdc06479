"""Finds the files for validation in a folder that is not laid out as ``train/CLASS/FILE`` and ``val/CLASS/FILE``."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from agent.drivers.datasets.folder_layouts import TRAIN, VAL, split_named, split_within
from agent.workers.data.images.folder_samples import Sample


def with_roles(samples: Sequence[Sample], *, is_grouped: bool, are_files_samples: bool) -> list[Sample]:
    """Give each sample the split that its folders name, or else its file, if that finds some for validation.

    A folder ``test`` alone changes nothing, because competitions leave its files without labels.

    Args:
        samples: all of the folder.
        is_grouped: the job holds out whole groups, so no folder or file within a group may divide it.
        are_files_samples: the names of the files say nothing, as one may well show a train.
    """
    if any(sample.split == TRAIN for sample in samples):
        return [*samples]
    by_folder = [_first_split(_folders_of(sample, is_grouped=is_grouped)) for sample in samples]
    if VAL in by_folder and not {TRAIN, ""}.isdisjoint(by_folder):
        return _with_splits(samples, by_folder)
    by_file = [] if is_grouped or are_files_samples else [split_within([sample.file.stem]) for sample in samples]
    return _with_splits(samples, by_file) if {TRAIN, VAL} <= {*by_file} else [*samples]


def _folders_of(sample: Sample, *, is_grouped: bool) -> Sequence[str]:
    """Return the names of the folders that may name the sample's split, which that of its class does not."""
    folders = () if sample.file.is_absolute() else sample.file.parts[:-1]  # a collected sample lies elsewhere
    return folders[len(sample.classes) : 1 if is_grouped else None]


def _first_split(names: Iterable[str]) -> str:
    return next(filter(None, map(split_named, names)), "")


def _with_splits(samples: Sequence[Sample], splits: Sequence[str]) -> list[Sample]:
    return [replace(sample, split=split or TRAIN) for sample, split in zip(samples, splits, strict=True)]
