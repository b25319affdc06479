"""Reads folders of images, of text files and of any other files.

A subfolder is the label of its files, or says that they are for training or validation. Each image and text is read
once at the start, so that damaged ones are no rows; images are decoded again when the job's code asks for them.
"""

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import TypeVar

import torch

from agent.drivers.datasets.data_format_detection import (
    BOXES,
    IMAGE,
    LABEL,
    LABELS,
    PATH,
    WITH_BOXES,
    Format,
    files_in,
    format_of,
    images_among,
    is_text_file,
    links_out_of,
    samples_among,
)
from agent.drivers.datasets.folder_layouts import TRAIN, split_named, split_within
from agent.foundation.errors import ConfigError
from agent.foundation.text_file_encoding import decode_text
from agent.logic.bundles import column_kinds
from agent.logic.bundles.column_kinds import BOX_CLASSES, CLASSES, DAMAGED_FILES, OTHER_FILES, TEXT
from agent.wire.data_report import ColumnInfo
from agent.workers.data.column_buffer import key_of
from agent.workers.data.column_table import ColumnTable, Stored, rows_of
from agent.workers.data.errors import DatasetUnreadable, ImagesUnsuitable, SamplesUnfit
from agent.workers.data.file_roles import with_roles
from agent.workers.data.images.coco import read_coco
from agent.workers.data.images.folder_samples import Listing, Sample
from agent.workers.data.images.image_files import COLOUR, GREY, ImageFacts, ImageFiles, examine
from agent.workers.data.images.yolo import read_yolo
from agent.workers.data.label_encoding import LabelEncoder

T = TypeVar("T")
NO_CLASSES = (
    f'; if the subdirectories are no classes, such as images and masks, have the code open the files in table["{PATH}"]'
)
KEY_BYTES = 1 << 18
"""Only this much of a file's beginning is compared; whole videos and scans would take hours."""
ROLES = re.compile(r"[ _.-]*(?<![a-z])(?:image|img|mask|seg|segmentation|label|annotation|gt)s?(?![a-z])[ _.-]*")
PAIRED_MAX = 8
"""Files of one sample: an image, and a mask for each of several classes or annotators."""
CHANNELS = {"grey": GREY, "rgb": COLOUR}
NO_SAMPLES = {
    "",
    ".txt",
    ".md",
    ".csv",
    ".tsv",
    ".json",
    ".jsonl",
    ".xml",
    ".yaml",
    ".yml",
    ".xlsx",
    ".py",
    ".log",
    ".names",
    ".data",
    ".cache",
}
"""Suffixes of files that describe the samples, so that leaving them out is worth no warning."""


class Folder:
    """The files of a folder, in the order in which they become rows."""

    def __init__(
        self,
        folder: Path,
        form: Format,
        classes: Mapping[str, Sequence[str]],
        types: Mapping[str, str],
        advanced: Callable[[float], object] = lambda _: None,
        select: Callable[[list[int]], Iterable[object]] | None = None,
        *,
        is_paired: bool = False,
        has_paths: bool = False,
        is_lenient: bool = False,
        is_grouped: bool = False,
        collected: Path | None = None,
        collected_origin: Path | None = None,
    ) -> None:
        """``form``: one of a folder. ``types``: may name the channels of ``image``. ``advanced``: gets the share read.

        ``select``: tells by their keys which files are rows. ``is_paired``: see ``are_paths_wanted``. ``has_paths``:
        images and texts get the column ``path`` too. ``is_lenient``: images with other bits than most are left out.
        ``is_grouped``: see ``with_roles``.
        ``collected``: the folder of the data set's labelled samples, which follow its own files.
        ``collected_origin``: the folder of which that is a copy; its rows get the keys that they have there.

        Raises:
            ClassUndeclared: a subfolder or a box has no class of the job.
            ImagesUnsuitable: an image has more than 16 bits a channel, or they differ in that.
            DatasetUnreadable: most files are damaged, or a link leads to a file that jobs may not see.
        """
        self._folder, self._advanced, self._is_lenient = folder, advanced, is_lenient
        self._collected, self._collected_origin = collected, collected_origin
        files, links = list(files_in(folder)), dict(links_out_of(folder))
        _check_links(folder, links, form)
        listing = _paired(files) if is_paired else _listing(folder, files, form, classes)
        self.samples, self._skipped = listing.samples, listing.skipped
        if collected is not None:
            self.samples += _collected(collected, form, classes, self.samples)
        if select is not None:
            self.samples = [*compress(self.samples, select([*map(self._key, self.samples)]))]
        # Only now, because a split is part of a row's key, and earlier releases have stored keys without these.
        if form not in WITH_BOXES and (form is not Format.FILES or not are_subfolders_classes(files, classes)):
            are_files_samples = form is Format.IMAGES or any(sample.classes for sample in self.samples)
            self.samples = with_roles(self.samples, is_grouped=is_grouped, are_files_samples=are_files_samples)
        self.readable: Sequence[int] = range(len(self.samples))
        """Which of the selected files are ``samples``."""
        self._columns: dict[str, Stored] = {}
        self._infos: list[ColumnInfo] = []
        if form is Format.FILES:
            self._add_paths()
            return
        if form is Format.TEXTS:
            self._columns["text"] = self._read_all(self._text)
            first, used = ColumnInfo("text", TEXT), samples_among(files, form)
        else:
            wanted = _of_column(types, IMAGE) or ""
            images = self._columns[IMAGE] = self._examine_images(CHANNELS.get(wanted), links)
            first = ColumnInfo(IMAGE, _kind(images))
            used = images_among(files) if form in WITH_BOXES else samples_among(files, form)
        has_others = {path.suffix.lower() for path in {*files} - {*used}} - NO_SAMPLES
        caveat = DAMAGED_FILES if self._skipped else OTHER_FILES if has_others else ""
        self._infos = [replace(first, caveat=caveat)]
        if form in WITH_BOXES:
            numbers = self._numbers(LABELS, classes)
            self._columns[LABELS] = [torch.tensor(row, dtype=torch.int64) for row in numbers]
            self._infos += [ColumnInfo(BOXES, column_kinds.BOXES), ColumnInfo(LABELS, BOX_CLASSES)]
        elif self.samples[0].classes:
            self._columns[LABEL] = torch.tensor([number for (number,) in self._numbers(LABEL, classes)])
            self._infos.append(ColumnInfo(LABEL, CLASSES))
        if has_paths:
            self._add_paths()

    def _add_paths(self) -> None:
        self._columns[PATH] = [str(self._folder / sample.file) for sample in self.samples]
        self._infos.append(ColumnInfo(PATH, TEXT))

    def _key(self, sample: Sample) -> int:
        """Return a digest of what a row is made of; not of the file's date, which a copy changes."""
        self._advanced(0.0)
        size, head = 0, b""
        with suppress(OSError), (self._folder / sample.file).open("rb") as file:  # a damaged one
            size, head = os.fstat(file.fileno()).st_size, file.read(KEY_BYTES)
        boxes = b"" if sample.boxes is None else sample.boxes.tobytes()
        name = sample.file
        if self._collected and self._collected_origin and name.is_relative_to(self._collected):
            name = self._collected_origin / name.relative_to(self._collected)
        return key_of((os.fsencode(name), sample.split, sample.classes, boxes, size, head))

    def table(self, rows: torch.Tensor) -> ColumnTable:
        """Return the rows with these numbers."""
        chosen = rows.tolist()
        columns = {name: rows_of(column, chosen) for name, column in self._columns.items()}
        table = ColumnTable(columns, len(chosen), self._infos, self._skipped)
        folder, files = self._folder, [self.samples[row].file for row in chosen]
        table.place = lambda row: str(folder / files[row])
        return table

    def _text(self, sample: Sample) -> str:
        content = (self._folder / sample.file).read_bytes()
        return decode_text(content, sample.file, DatasetUnreadable)

    def _read_all(self, read: Callable[[Sample], T]) -> list[T]:
        """Return what ``read`` makes of each sample, and drop those that are damaged.

        Raises:
            DatasetUnreadable: most samples are damaged, which means that something else is wrong.
        """
        kept, found = [], []
        for at, sample in enumerate(self.samples):
            self._advanced(at / len(self.samples))
            try:
                found.append(read(sample))
                kept.append(at)
            except (DatasetUnreadable, OSError) as error:
                why = error.strerror if isinstance(error, OSError) else error.why
                self._skipped.append(f"{sample.file}: {why}")
        if len(self._skipped) > len(kept) or not kept:
            raise DatasetUnreadable(
                f"cannot read {len(self._skipped)} of the {len(self._skipped) + len(kept)} samples in {self._folder}",
                why=next(iter(self._skipped), "it has none"),
                mend="correct or delete these files; texts must be saved as UTF-8",
            )
        self.samples, self.readable = [self.samples[at] for at in kept], kept
        return found

    def _examine_images(self, channels: int | None, links: Mapping[Path, Path]) -> ImageFiles:
        """Drop the damaged images, scale the boxes, and return the column."""
        facts = self._read_all(self._examine)
        if self._is_lenient:
            facts = self._drop_other_depths(facts)
        pairs = list(zip(self.samples, facts, strict=True))
        is_turned = self._are_boxes_upright(pairs)
        sizes = [fact.upright if is_turned else fact.stored for fact in facts]
        depths = {fact.is_deep: sample.file for sample, fact in pairs}
        if len(depths) > 1:
            raise ImagesUnsuitable(
                f"cannot train on {self._folder}",
                why=f"{depths[True]} has 16 bits a pixel, and {depths[False]} has 8",
                mend="save all images with the same number of bits",
            )
        if self.samples[0].boxes is not None:
            self._columns[BOXES] = list(map(_in_pixels, self.samples, sizes))
        files = [sample.file for sample in self.samples]
        return ImageFiles(
            self._folder,
            files,
            channels or max(fact.channels for fact in facts),
            is_deep=True in depths,
            size=sizes[0] if len({*sizes}) == 1 else None,
            is_turned=is_turned,
            outside=[self._folder / file for file in _behind_links(files, links)],
        )

    def _drop_other_depths(self, facts: Sequence[ImageFacts]) -> list[ImageFacts]:
        """Drop the images with other bits a pixel than most have; returns the facts of the rest."""
        pairs = list(zip(self.samples, facts, strict=True))
        is_deep = 2 * sum(fact.is_deep for fact in facts) > len(facts)
        odd = (sample for sample, fact in pairs if fact.is_deep != is_deep)
        self._skipped += [f"{sample.file}: most images have other bits a pixel" for sample in odd]
        fits = [fact.is_deep == is_deep for fact in facts]
        self.samples = [*compress(self.samples, fits)]
        self.readable = [*compress(self.readable, fits)]
        return [*compress(facts, fits)]

    def _are_boxes_upright(self, pairs: Sequence[tuple[Sample, ImageFacts]]) -> bool:
        """COCO does not say whether boxes are drawn on the upright photo. Its sizes tell, if some photo is sideways."""
        if not any(sample.size == fact.stored != fact.upright for sample, fact in pairs):
            return True
        if any(sample.size == fact.upright != fact.stored for sample, fact in pairs):
            raise DatasetUnreadable(
                f"cannot read the boxes in {self._folder}",
                why="some are drawn on upright photos, and some on photos as they are stored",
                mend="apply the EXIF orientation to the photos, and export the boxes again",
            )
        return False

    def _examine(self, sample: Sample) -> ImageFacts:
        facts = examine(self._folder / sample.file)
        if sample.size not in (None, facts.stored, facts.upright):
            why = f"its boxes are for the size {sample.size}, and it has {facts.upright}"
            raise DatasetUnreadable(f"cannot use {sample.file}", why=why)
        return facts

    def _numbers(self, column: str, classes: Mapping[str, Sequence[str]]) -> list[list[int]]:
        """Return the numbers of each sample's classes."""
        encoder = LabelEncoder(column, _of_column(classes, column) or ())
        names = dict.fromkeys(name for sample in self.samples for name in sample.classes)
        numbers = {name: encoder.number(name) for name in names}
        if undeclared := [name for name, number in numbers.items() if number < 0]:
            is_open = column == LABEL and not _of_column(classes, column)
            file = next(sample.file for sample in self.samples if undeclared[0] in sample.classes)
            where = self._folder / file if _of_column(classes, column) else self._folder
            raise encoder.undeclared(str(where), undeclared, NO_CLASSES if is_open else "")
        return [[numbers[name] for name in sample.classes] for sample in self.samples]


def _behind_links(files: Sequence[Path], links: Mapping[Path, Path]) -> list[Path]:
    """Return the files that are links, or lie in a folder that is one."""
    if not links:
        return []
    return [file for file in files if not links.keys().isdisjoint((file, *file.parents))]


def found_classes(path: Path) -> dict[str, list[str]]:
    """Return ``classes`` as a job would declare them for a folder; nothing for a file, or if it cannot be read."""
    with suppress(OSError, ConfigError):  # the reader tells
        if path.is_dir() and (form := format_of(path)) is not Format.IDX:
            samples = _listing(path, list(files_in(path)), form, {}).samples
            if names := sorted({name for sample in samples for name in sample.classes}):
                return {LABELS if form in WITH_BOXES else LABEL: names}
    return {}


def are_paths_wanted(folder: Path, form: Format, classes: Mapping[str, Sequence[str]], *, wants_samples: bool) -> bool:
    """Whether code that names ``path`` gets nothing else of a folder of images or texts, as it needs for masks."""
    labels = _of_column(classes, LABEL)
    if form not in (Format.IMAGES, Format.TEXTS) or labels:
        return False
    samples = _listing(folder, list(files_in(folder)), form, classes).samples
    return not wants_samples or any(sample.classes for sample in samples)


def _paired(files: Sequence[Path]) -> Listing:
    """List all files, paired so that an image and its mask are held out together or not at all.

    They have the same name, apart from words for their roles.
    """
    pairs = [ROLES.sub("", file.stem.casefold()) for file in files]
    if max(Counter(pairs).values(), default=0) > PAIRED_MAX:  # as in case-7/image.png
        pairs = [ROLES.sub("", str(file.with_suffix("")).casefold()) for file in files]
    return Listing(
        [
            Sample(file, split_within(file.parts[:-1]), group=(*file.parts[:-1], "")[0], pair=pair)
            for file, pair in zip(files, pairs, strict=True)
        ]
    )


def are_subfolders_classes(files: Sequence[Path], classes: Mapping[str, Sequence[str]]) -> bool:
    """Whether the job names the subfolders of all these files as labels, whatever else such names may mean."""
    found = {file.parts[0].casefold() for file in files if len(file.parts) > 1}
    return bool(found) and found <= {*map(str.casefold, _of_column(classes, LABEL) or ())}


def _listing(folder: Path, files: Sequence[Path], form: Format, classes: Mapping[str, Sequence[str]]) -> Listing:
    if form in WITH_BOXES:
        return (read_yolo if form is Format.YOLO else read_coco)(folder, files, images_among(files))
    chosen = samples_among(files, form)
    if form is Format.FILES:
        return Listing([Sample(file, group=(*file.parts[:-1], "")[0]) for file in chosen])
    splits = {name: split_named(name) for name in {file.parts[0] for file in chosen}}
    is_split = TRAIN in splits.values() and all(splits.values())
    above = int(is_split and not are_subfolders_classes(chosen, classes))
    samples = []
    for file in chosen:
        folders = file.parts[above:-1]
        split = splits[file.parts[0]] if above else ""
        samples.append(Sample(file, split, folders[:1], (*folders[1:], "")[0]))
    # Competitions leave their test images without labels.
    is_labelled = any(sample.classes and sample.split in ("", TRAIN) for sample in samples)
    return Listing([sample for sample in samples if bool(sample.classes) == is_labelled])


def _collected(
    folder: Path, form: Format, classes: Mapping[str, Sequence[str]], original: Sequence[Sample]
) -> list[Sample]:
    """List a data set's labelled pictures by their absolute paths; ``form`` is that of the ``original`` files."""
    own = format_of(folder)
    have_classes = form is own is Format.IMAGES and all(sample.classes for sample in original)
    if not (have_classes or (form in WITH_BOXES and own in WITH_BOXES)):
        raise SamplesUnfit(form, own)
    samples = _listing(folder, list(files_in(folder)), own, classes).samples
    return [replace(sample, file=folder / sample.file, split="", group=str(sample.file)) for sample in samples]


def _in_pixels(sample: Sample, size: tuple[int, int]) -> torch.Tensor:
    assert sample.boxes is not None, "all samples of a directory have boxes, or none"
    return torch.from_numpy(sample.boxes * ((*size, *size) if sample.is_relative else 1)).float()


def _of_column(settings: Mapping[str, T], column: str) -> T | None:
    return {name.casefold(): setting for name, setting in settings.items()}.get(column)


def _kind(images: ImageFiles) -> str:
    if images.is_deep:
        return column_kinds.DEEP
    return column_kinds.COLOUR if images.channels == COLOUR else column_kinds.GREY


def _check_links(folder: Path, links: Mapping[Path, Path], form: Format) -> None:
    """Refuse links by which whoever may write to the folder could show a job any file of the agent, such as its key.

    Links to images and to files that are named like texts are harmless. A job's code opens paths itself.
    """
    if form is Format.IMAGES:
        return
    for link, target in links.items():
        if form is Format.FILES:
            why = "a job's code opens these files itself, and may read nothing outside the dataset's directory"
        elif is_text_file(link) and not (target.is_dir() or is_text_file(target)):
            why = "that is not named like a text file"
        else:
            continue
        raise DatasetUnreadable(
            f"cannot follow the link {folder / link} to {target}",
            why=why,
            mend="replace the link with a copy, a hard link or a bind mount",
        )
