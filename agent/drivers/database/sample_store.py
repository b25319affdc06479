"""The samples of one data set that collects: an SQLite file, and a file for each picture.

Jobs never see these files, only the labelled copy that ``agent.workers.learning.labelled_data`` writes beside them.
"""

import os
import sqlite3
from collections.abc import Collection, Generator, Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass, fields
from pathlib import Path
from typing import Any, Final

import orjson

from agent.foundation.errors import NotFound
from agent.learning.labels import Label, Labeller
from agent.learning.sampling import Reason

_SCHEMA: Final = """
pragma auto_vacuum = full;
pragma secure_delete = on;
create table if not exists samples (
    id text primary key, at real, reason text, version text, application text, request text, body_id text,
    row integer, rows integer, source text, digest text, bytes integer, file text, width integer, height integer,
    held_for text, labeller text, teacher text, labelled_at real, cells text, answer text, label text
);
create index if not exists by_request on samples (request);
create index if not exists by_body_id on samples (body_id);
create index if not exists by_digest on samples (digest, row);
create index if not exists by_worth on samples (labeller, held_for, at);
create index if not exists by_labeller on samples (labeller, labelled_at);
create table if not exists disputes (sample text primary key, answers text, turn integer);
create trigger if not exists forget_dispute after delete on samples begin
    delete from disputes where sample = old.id;
end;
create table if not exists facts (name text primary key, value text);
"""
"""There is no write-ahead log, because it would keep the content of deleted samples."""
_JSON_FIELDS: Final = 3
"""The last fields of ``Sample`` are stored as JSON."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One picture, or one row of a table."""

    id: str
    at: float
    """When it was asked about, in seconds since 1970."""
    reason: Reason
    version: str = ""
    application: str = ""
    request: str = ""
    body_id: str = ""
    """The ``id`` in the body of a request in the Open Inference Protocol."""
    row: int = 0
    rows: int = 1
    """How many rows the request had."""
    source: str = ""
    digest: str = ""
    """Of the whole request's body."""
    bytes: int = 0
    file: str = ""
    """The picture's name in ``SampleStore.pictures``."""
    width: int = 0
    height: int = 0
    held_for: str = ""
    """The candidate, as ``MODEL:VERSION``, whose comparison needs it. Jobs do not get it meanwhile."""
    labeller: Labeller | None = None
    teacher: str = ""
    """The teacher that has been asked, whether or not it gave a label."""
    labelled_at: float | None = None
    cells: dict[str, Any] | None = None
    answer: Label | None = None
    """What the served model said."""
    label: Label | None = None

    @property
    def size(self) -> tuple[int, int] | None:
        """Width and height, if it is a picture."""
        return (self.width, self.height) if self.file else None


_COLUMNS: Final = ", ".join(one.name for one in fields(Sample))


class SampleStore:
    """One process opens it. Its methods block, and raise ``sqlite3.Error`` or ``OSError`` for trouble with the disk."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.pictures = folder, folder / "pictures"
        self.pictures.mkdir(0o700, parents=True, exist_ok=True)
        self._db = sqlite3.connect(folder / "samples.db", isolation_level=None)
        self._db.executescript(_SCHEMA)
        self.count = self.bytes = 0
        self._count()
        named = {file for (file,) in self._db.execute("select file from samples")}
        for file in self.pictures.iterdir():
            if file.name not in named:  # left by a kill
                file.unlink()

    def close(self) -> None:
        """Close the database."""
        self._db.close()

    @property
    def changes(self) -> int:
        """A number that grows with every change."""
        return self._db.total_changes

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Write the changes of a block together, or none of them."""
        if self._db.in_transaction:
            yield
            return
        try:
            with self._db:
                self._db.execute("begin")
                yield
        except BaseException:
            self._count()
            raise

    def fact(self, name: str) -> Any:
        """Return what ``set_fact`` has stored, or None."""
        row = self._db.execute("select value from facts where name = ?", (name,)).fetchone()
        return row and _loaded(row[0])

    def set_fact(self, name: str, value: Any) -> None:
        """Store a value of JSON that describes the whole data set."""
        self._db.execute("replace into facts values (?, ?)", (name, _dumped(value)))

    def add(self, sample: Sample, picture: bytes = b"") -> None:
        """Store a sample, with the content of its ``file``."""
        values = astuple(sample)
        try:
            if sample.file:
                with (self.pictures / sample.file).open("wb") as file:
                    file.write(picture)
                    file.flush()
                    os.fsync(file.fileno())
            self._db.execute(
                f"insert into samples ({_COLUMNS}) values ({', '.join('?' * len(values))})",  # noqa: S608 - constants
                (*values[:-_JSON_FIELDS], *map(_dumped, values[-_JSON_FIELDS:])),
            )
        except (OSError, sqlite3.Error):
            self._unlink(sample)
            raise
        self.count, self.bytes = self.count + 1, self.bytes + sample.bytes

    def remove(self, samples: Collection[Sample]) -> None:
        """Delete samples; SQLite overwrites their content."""
        for one in samples:  # first, because a full disk has no room for the journal
            self._unlink(one)
        with self.transaction():
            self._db.executemany("delete from samples where id = ?", [(one.id,) for one in samples])
        self.count, self.bytes = self.count - len(samples), self.bytes - sum(one.bytes for one in samples)

    def compact(self) -> None:
        """Write the database anew. When SQLite moves rows between pages, it can leave copies in their unused parts."""
        self._db.execute("vacuum")

    def set_label(self, sample_id: str, label: Label, labeller: Labeller, at: float) -> None:
        """Label a sample. A model's label never replaces another."""
        self._db.execute(
            "update samples set label = ?, labeller = ?, labelled_at = coalesce(labelled_at, ?)"
            " where id = ? and (label is null or ?)",
            (_dumped(label), labeller, at, sample_id, labeller != "model"),
        )

    def set_teacher(self, sample_id: str, teacher: str) -> None:
        """Note that a teacher has been asked about a sample."""
        self._db.execute("update samples set teacher = ? where id = ?", (teacher, sample_id))

    def reset_teacher(self) -> None:
        """Let the teacher see all samples without a label again."""
        self._db.execute("update samples set teacher = '' where labeller is null and teacher != ''")

    def hold(self, sample_id: str, held_for: str) -> None:
        """Keep a sample from jobs, and put it first in the queue for labels."""
        self._db.execute("update samples set held_for = ? where id = ?", (held_for, sample_id))

    def set_dispute(self, sample_id: str, held_for: str, answers: tuple[Label | None, Label | None]) -> None:
        """Hold a sample, with the answers of the served version and of the candidate."""
        with self.transaction():
            self.hold(sample_id, held_for)
            self._db.execute(
                "replace into disputes select id, ?, null from samples where id = ?", (_dumped(answers), sample_id)
            )

    def disputes(self, held_for: str) -> list[tuple[Sample, tuple[Label | None, Label | None]]]:
        """Return what ``set_dispute`` has stored for a candidate, in the order in which each got its turn."""
        rows = self._db.execute("select sample, answers from disputes order by turn").fetchall()
        return [
            (one, tuple(_loaded(answers))) for key, answers in rows if (one := self.sample(key)).held_for == held_for
        ]

    def give_turns(self) -> None:
        """Put the newly labelled disputes behind the earlier ones, so that a sequential test sees one fixed order."""
        self._db.execute(
            "update disputes set turn = rowid + ? where turn is null"
            " and (select label from samples where id = sample) is not null",
            self._db.execute("select coalesce(max(turn), 0) from disputes").fetchone(),
        )

    def fed_back(self, asked_after: float, labelled_after: float) -> dict[str, float]:
        """Return when applications have labelled which samples, by their ids."""
        query = "select id, labelled_at from samples where labeller = 'application' and at > ? and labelled_at > ?"
        return dict(self._db.execute(query, (asked_after, labelled_after)))

    def has_confirmation(self) -> bool:
        """Whether an application has ever given the model's own answer as the label."""
        return bool([*self._select("labeller = 'application' and label = answer limit 1")])

    def holders(self) -> set[str]:
        """Return the candidates for which samples are held."""
        return {one for (one,) in self._db.execute("select distinct held_for from samples where held_for != ''")}

    def release(self, held_for: str) -> None:
        """Make a candidate's samples ordinary ones, which follow all that jobs have so far."""
        self._db.execute(
            "delete from disputes where sample in (select id from samples where held_for = ?)", (held_for,)
        )
        self._db.execute(
            "update samples set held_for = '', labelled_at = case when label is not null then"
            " (select max(labelled_at) + 0.001 from samples) end where held_for = ?",
            (held_for,),
        )

    def sample(self, sample_id: str) -> Sample:
        """Return a sample, or raise ``NotFound``."""
        for one in self._select("id = ?", sample_id):
            return one
        raise NotFound(f"there is no sample {sample_id!r:.60}", why="it may have expired, or been forgotten")

    def samples(self) -> Iterator[Sample]:
        """Yield all samples, the oldest first."""
        return self._select("1 order by rowid")

    def of_request(self, request_id: str) -> list[Sample]:
        """Return the samples of the requests with this id."""
        return [*self._select("request = ? or body_id = ?", request_id, request_id)]

    def with_digest(self, digest: str, row: int, request_id: str = "") -> list[Sample]:
        """Return up to two samples of this row of requests with the same body, first those with this id."""
        return [*self._select("digest = ? and row = ? order by request != ? limit 2", digest, row, request_id)]

    def for_training(self) -> Iterator[Sample]:
        """Yield the samples that jobs get, in the order of labelling."""
        return self._select("label is not null and held_for = '' order by labelled_at, rowid")

    def queue(self, labeller: Labeller | None, count: int, *, skipped: int = 0) -> list[Sample]:
        """Return samples that have this labeller, or no label: the disputed first, then the newest."""
        return [
            *self._select("labeller is ? order by held_for = '', at desc limit ? offset ?", labeller, count, skipped)
        ]

    def untaught(self, teacher: str) -> Sample | None:
        """Return the next sample without a label that this teacher has not seen: the disputed first, in their order."""
        found = [*self._select("labeller is null and teacher != ? order by held_for = '', at limit 1", teacher)]
        return found[0] if found else None

    def least_valuable(self) -> Generator[Sample, None, None]:
        """Yield the samples in the order in which they give way, each kind the oldest first.

        Those without a label come first, except for the newest quarter of the data set: a full one must still have
        samples that wait for labels. Then come model-labelled samples, those with other labels, and the rest.
        """
        waiting = "held_for = '' and labeller is null"
        (count,) = self._db.execute(f"select count(*) from samples where {waiting}").fetchone()  # noqa: S608 - constant
        surplus = max(0, count - self.count // 4)
        yield from self._select(f"{waiting} order by at limit ?", surplus)
        yield from self._select("held_for = '' and labeller = 'model' order by at")
        yield from self._select("+held_for = '' and labeller != 'model' order by rowid")  # "+": no index, so no sorting
        yield from self._select(f"{waiting} order by at limit -1 offset ?", surplus)
        yield from self._select("held_for != '' order by at")

    def expired(self, unlabelled_before: float, labelled_before: float) -> list[Sample]:
        """Return the samples that are older than these times."""
        return [*self._select("at < case when label is null then ? else ? end", unlabelled_before, labelled_before)]

    def counts(self) -> dict[str, int]:
        """Count the samples."""
        labelled, by_model, held = self._db.execute(
            "select count(labeller), total(labeller = 'model'), total(held_for != '') from samples"
        ).fetchone()
        found = {"labelled": labelled, "model_labelled": int(by_model), "held": int(held)}
        return {"samples": self.count, **found, "bytes": self.bytes}

    def _count(self) -> None:
        count, size = self._db.execute("select count(*), total(bytes) from samples").fetchone()
        self.count, self.bytes = int(count), int(size)

    def _unlink(self, sample: Sample) -> None:
        if sample.file:
            (self.pictures / sample.file).unlink(missing_ok=True)

    def _select(self, condition: str, *values: object) -> Iterator[Sample]:
        for row in self._db.execute(f"select {_COLUMNS} from samples where {condition}", values):  # noqa: S608 - constants
            yield Sample(*row[:-_JSON_FIELDS], *map(_loaded, row[-_JSON_FIELDS:]))


def _dumped(value: Any) -> str | None:
    return None if value is None else orjson.dumps(value).decode()


def _loaded(text: str | None) -> Any:
    return None if text is None else orjson.loads(text)
