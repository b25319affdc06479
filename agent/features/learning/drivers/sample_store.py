"""The samples of one data set that collects: an SQLite file, and a file for each picture.

Jobs never see these files, only the labelled copy that the worker's ``labelled_data`` writes beside them.
"""

import math
import os
import re
import shutil
import sqlite3
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

import orjson

from agent.drivers.database.sqlite_files import (
    DamagedContent,
    Durability,
    OnDamage,
    StoreFormat,
    check_pages,
    is_empty,
    open_existing,
    open_store,
)
from agent.drivers.system.state_files import require_type
from agent.features.learning.logic.labels import Label, Labeller
from agent.features.learning.logic.learning_messages import TAPPED_BYTES_MAX, TappedRequest
from agent.features.learning.logic.sampling import Reason
from agent.foundation.errors import NotFound
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import written_key
from agent.wire.internal.collected_data import LABELLED
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.origin import Origin

_SCHEMA: Final = """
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
create index if not exists by_holder on samples (held_for, at) where held_for != '';
create index if not exists by_age on samples (at, id);
create table if not exists periods (start real primary key, counts text);
create table if not exists origins (sample text primary key, origin text, weight real, is_settled int) without rowid;
create index if not exists by_origin on origins (origin);
create table if not exists requests (origin text primary key, rows integer, packed blob);
create trigger if not exists forget_request after delete on samples begin
    delete from requests where origin = (select origin from origins where sample = old.id);
    delete from origins where sample = old.id;
end;
create table if not exists provenance (owner text primary key, keys text, derives_from text) without rowid;
create index if not exists by_derives_from on provenance (derives_from);
create trigger if not exists forget_provenance after delete on samples begin
    delete from provenance where owner = old.id;
end;
create table if not exists scores (sample text primary key, answer text) without rowid;
create trigger if not exists forget_score after delete on samples begin
    delete from scores where sample = old.id;
end;
create table if not exists first_answers (sample text primary key, answer text) without rowid;
create trigger if not exists forget_first_answer after delete on samples begin
    delete from first_answers where sample = old.id;
end;
"""
"""Earlier releases open the same file, and only they fill ``disputes``.
The triggers make them erase a request and the keys with a sample.
"""
FILE_NAME: Final = "samples.db"
WAITING: Final = "waiting"
"""The folder, inside that of a data set, with the store of the requests that wait for feedback."""
FORMAT: Final = StoreFormat(
    version=0,
    durability=Durability.ALL_BUT_LAST_COMMIT,  # a write-ahead log would keep the content of deleted samples
    on_damage=OnDamage.REFUSE,
    schema=_SCHEMA,
    pragmas=("auto_vacuum = full", "secure_delete = on"),
    is_autocommit=True,
    is_for_one_thread=False,
)
COPY_WAIT_S: Final = 60.0
"""The learning worker writes the whole file anew after samples are forgotten."""
_JSON_FIELDS: Final = ("cells", "answer", "label")
RESTORED: Final = "restored"
"""The fact that the samples are from a backup, and may include persons who were forgotten since."""
BEGUN_EMPTY: Final = "begun empty"
"""A fact with a random name: the store began empty, and not because of an erasure. A backup without that name has
samples that were lost."""
TERMS: Final = "terms"
"""The fact with the data set's last settings, which go on applying after it has left them."""
ERA: Final = "era"
"""The fact that names the era of the site's journal of erasures."""
REPEATED: Final = "repeated erasures"
"""The fact with the times of the journal's entries whose persons a backup had brought back."""
BACKUPS: Final = "backups"
"""A fact of locked samples: the era of each backup that they are from, and the time of its newest sample."""
LOGGED_PERIODS: Final = "logged periods"
"""The fact with the lines of imported logs. It names devices, which may be persons, so each erasure deletes it."""
_CALL_NUMBERS: Final = re.compile(r"(\.\d+)+$")
RESERVE: Final = "reserve"
"""In ``Sample.held_for``: no job has read the label, and it is kept for later candidates."""
REQUESTS_SHARE: Final = 0.25
"""Of the space of a full store. A sample is still of use without its request, which may have thousands of rows."""


@dataclass(frozen=True, slots=True)
class Keys:
    """What finds a sample besides its cells, which depend on the version that has answered."""

    persons: Sequence[str] = ()
    """Several if it is unclear which person of a request the row is about."""
    field: str = ""
    """The data set's ``person`` at that time."""
    ids: Sequence[str] = ()
    """As ``TappedRequest.ids``."""
    header: str = ""
    """The key in ``Atoll-Person``. It finds the sample even if a field names the person in another way."""
    device: str = ""
    """Of a sensor's reading. A log finds it by this and by its own time."""
    measured_at: float = 0.0


NO_KEYS: Final = Keys()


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
    """The ``id`` in the body of a request in the Open Inference Protocol, or the id of the request that caused it."""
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
    weight: float = 1.0
    """Undoes the sampler's preference for doubt. This and the next are in the table ``origins``."""
    is_settled: bool = False
    """It has waited with ``silence`` declared, so it has a label whether or not it was reported."""
    keys: Keys = NO_KEYS
    derives_from: tuple[Origin, ...] = ()
    """As ``TappedRequest.origins``; empty if an earlier release has kept it."""

    def cells_of(self, column: str) -> list[Any]:
        """Return its cells in a column, however a version has spelt that."""
        column = column_name(column)
        return [cell for name, cell in (self.cells or {}).items() if column_name(name) == column]

    def persons(self, field: str) -> Sequence[str]:
        """Return the keys of those whom it is about. If it is older than the setting, its cells may tell."""
        if self.keys.persons and self.keys.field == column_name(field):
            return self.keys.persons
        in_cells = [key for cell in self.cells_of(field) if (key := written_key(cell))]
        return in_cells or (() if self.keys.field else self.keys.persons)

    def all_keys(self, columns: Iterable[str]) -> set[str]:
        """Return every key that it has, whichever ``person`` it was collected under, and those in these columns."""
        in_cells = (written_key(cell) for column in set(columns) if column for cell in self.cells_of(column))
        return {*self.keys.persons, self.sender, *in_cells} - {""}

    @property
    def sender(self) -> str:
        """The key in its header, or its device, which may be named after the person who wears it."""
        return self.keys.header or self.keys.device

    @property
    def request_ids(self) -> list[str]:
        """Earlier releases have kept only the id of a call between models: the application's, with numbers added."""
        caused_by = self.keys.ids if self.derives_from else [_CALL_NUMBERS.sub("", self.request)]
        return [name for name in (self.request, self.body_id, *caused_by) if name]

    @property
    def origin(self) -> str:
        """Identifies its request."""
        return blake2b(repr((self.application, self.request, self.digest)).encode(), digest_size=10).hexdigest()

    @property
    def size(self) -> tuple[int, int] | None:
        """Width and height, if it is a picture."""
        return (self.width, self.height) if self.file else None


class Draft(NamedTuple):
    """A sample with all that is stored for it."""

    sample: Sample
    picture: bytes = b""
    request: TappedRequest | None = None


_FIELDS: Final = [field.name for field in fields(Sample)][:-4]
_COLUMNS: Final = ", ".join(_FIELDS)


class SampleStore:
    """One process opens it. Its methods block, and raise ``sqlite3.Error`` or ``OSError`` for trouble with the disk."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.pictures = folder, folder / "pictures"
        self.pictures.mkdir(0o700, parents=True, exist_ok=True)
        if has_lost_content(folder):
            raise DamagedContent(f"{FILE_NAME} is empty, although it has had samples")
        self._db = open_store(folder / FILE_NAME, FORMAT)
        self.count = self.bytes = self._request_bytes = 0
        self.reserved_share = 0.0
        """Of the requests that get labels from now on. Their digests choose them, so a batch stays together."""
        self.revision = 0
        """Grows when labelled samples change, and not with mere traffic."""
        self._count()
        named = {file for (file,) in self._db.execute("select file from samples where file != ''")}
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

    def periods(self) -> list[tuple[float, Any]]:
        """Return what ``set_periods`` has stored."""
        return [(start, _loaded(counts)) for start, counts in self._db.execute("select * from periods")]

    def set_periods(self, changed: Mapping[float, Any]) -> None:
        """Store the counts of periods of traffic by their starts, and delete the empty ones."""
        with self.transaction():
            for start, counts in changed.items():
                self._db.execute("delete from periods where start = ?", (start,))
                if counts:
                    self._db.execute("insert into periods values (?, ?)", (start, _dumped(counts)))

    def add(self, sample: Sample, picture: bytes = b"", request: TappedRequest | None = None) -> None:
        """Store a sample, with the content of its ``file``, and its request unless another row has brought that."""
        values = [_dumped(getattr(sample, name)) if name in _JSON_FIELDS else getattr(sample, name) for name in _FIELDS]
        try:
            if sample.file:
                with (self.pictures / sample.file).open("wb") as file:
                    file.write(picture)
                    file.flush()
                    os.fsync(file.fileno())
            self._db.execute(
                f"insert into samples ({_COLUMNS}) values ({', '.join('?' * len(values))})",  # noqa: S608 - constants
                values,
            )
        except (OSError, sqlite3.Error):
            self._unlink(sample)
            raise
        self.count, self.bytes = self.count + 1, self.bytes + sample.bytes
        self.revision += sample.label is not None
        self.set_origin(sample)
        keys = None if sample.keys == NO_KEYS else _dumped(sample.keys)
        self._db.execute("replace into provenance values (?, ?, ?)", (sample.id, keys, _dumped(sample.derives_from)))
        if request and not self._db.execute("select 1 from requests where origin = ?", (sample.origin,)).fetchall():
            packed = pack(replace(request, answer=b"", answer_header_bytes=None))
            self._db.execute("insert into requests values (?, ?, ?)", (sample.origin, sample.rows, packed))
            self.bytes, self._request_bytes = self.bytes + len(packed), self._request_bytes + len(packed)

    def set_origin(self, sample: Sample) -> None:
        """Store a sample's ``weight`` and ``is_settled``."""
        values = (sample.id, sample.origin, sample.weight, sample.is_settled)
        self._db.execute("replace into origins values (?, ?, ?, ?)", values)

    def origins(self) -> set[Origin]:
        """Return what any sample derives from, without reading the samples."""
        return {origin for text in _distinct_origins(self._db) for origin in _origins(text)}

    def follow_sources(self, sources: Iterable[Origin]) -> None:
        """Give samples the present residency of their source, which they keep when the source is removed."""
        with self.transaction():
            for source in sources:
                self._db.execute(
                    "insert or ignore into provenance select id, null, ? from samples where source = ?",
                    (_dumped([source]), source.name),
                )
                # A source without a residency is no freer: its frames never leave the site.
                for text in [*_distinct_origins(self._db)] if source.residency else ():
                    changed = _dumped([source if old.name == source.name else old for old in _origins(text)])
                    if changed != text:
                        query = "update provenance set derives_from = ? where derives_from = ?"
                        self._db.execute(query, (changed, text))
        self.revision += 1

    def request_of(self, sample: Sample) -> TappedRequest | None:
        """Return the request as the application has sent it, without the answer; None if it is not kept."""
        found = self._db.execute("select packed from requests where origin = ?", (sample.origin,)).fetchone()
        return unpack(TappedRequest, found[0], TAPPED_BYTES_MAX) if found else None

    def drafts(self, samples: Iterable[Sample]) -> Iterator[Draft]:
        """Yield copies of samples for another store."""
        requests: dict[str, TappedRequest | None] = {}
        for sample in samples:
            if (origin := sample.origin) not in requests:
                requests[origin] = self.request_of(sample)
            with suppress(FileNotFoundError):  # a kill has interrupted its removal
                yield Draft(
                    sample, (self.pictures / sample.file).read_bytes() if sample.file else b"", requests[origin]
                )

    def remove(self, samples: Collection[Sample]) -> None:
        """Delete samples; SQLite overwrites their content."""
        for sample in samples:  # first, because a full disk has no room for the journal
            self._unlink(sample)
        with self.transaction():
            self._db.executemany("delete from origins where sample = ?", [(sample.id,) for sample in samples])
            self._db.executemany("delete from samples where id = ?", [(sample.id,) for sample in samples])
            for origin in {sample.origin for sample in samples}:
                self._erase("origin = ? and not exists (select 1 from origins where origin = requests.origin)", origin)
        self.revision += any(sample.label is not None or sample.held_for for sample in samples)
        self.count, self.bytes = self.count - len(samples), self.bytes - sum(sample.bytes for sample in samples)

    def surplus(self, order: Generator[Sample, None, None], count_max: int, bytes_max: int) -> list[Sample]:
        """Delete the requests beyond their share, and return the samples that must give way too, in this order."""
        while self.bytes > bytes_max and self._request_bytes > REQUESTS_SHARE * bytes_max:
            self._erase("origin = (select max(origin) from requests)")
        gone, excess = list[Sample](), self.bytes - bytes_max
        with closing(order):
            while (self.count - len(gone) > count_max or excess > 0) and (sample := next(order, None)):
                gone.append(sample)
                excess -= sample.bytes
        return gone

    def forget(self, samples: Collection[Sample], origins: Iterable[str], *, is_by_cell: bool) -> None:
        """Erase samples and requests; with ``is_by_cell`` also the requests with rows that could not be searched."""
        with self.transaction():
            self.remove(samples)
            self._db.execute("delete from facts where name = ?", (LOGGED_PERIODS,))
            for origin in origins:
                self._erase("origin = ?", origin)
            if is_by_cell:
                self._erase(
                    "rows > 1 and rows > (select count(distinct row) from origins join samples on sample = id"
                    " where origin = requests.origin)"
                )

    def compact(self) -> None:
        """Write the database anew. When SQLite moves rows between pages, it can leave copies in their unused parts."""
        self._db.execute("vacuum")

    def set_label(self, sample_id: str, label: Label, labeller: Labeller, at: float) -> None:
        """Label a sample. A model's label never replaces another. Its first label frees it for jobs, or reserves it."""
        self.revision += 1
        reserved_below = f"{int(256 * self.reserved_share):02x}" if self.reserved_share else ""
        self._db.execute(
            "update samples set label = ?, labeller = ?, labelled_at = coalesce(labelled_at, ?),"
            " held_for = case when label is not null then held_for when digest < ? then ? else '' end"
            " where id = ? and (label is null or ?)",
            (_dumped(label), labeller, at, reserved_below, RESERVE, sample_id, labeller != "model"),
        )

    def scores(self) -> dict[str, str]:
        """Return what ``set_scores`` has stored."""
        return dict(self._db.execute("select sample, answer from scores"))

    def set_scores(self, answers: Mapping[str, str]) -> None:
        """Store the classes that a candidate has given to samples, by their ids."""
        with self.transaction():
            query = "replace into scores select id, ? from samples where id = ?"
            self._db.executemany(query, [(answer, sample_id) for sample_id, answer in answers.items()])

    def clear_scores(self) -> None:
        """Delete the answers of all candidates."""
        self._db.execute("delete from scores")

    def first_answers(self, sample_ids: Sequence[str] | None = None) -> dict[str, Label]:
        """Return what ``set_first_answers`` has stored for these samples, or for all."""
        if sample_ids is None:
            rows = self._db.execute("select sample, answer from first_answers")
        else:
            query = "select sample, answer from first_answers where sample in (select value from json_each(?))"
            rows = self._db.execute(query, (_dumped(sample_ids),))
        return {sample_id: orjson.loads(answer) for sample_id, answer in rows}

    def set_first_answers(self, answers: Mapping[str, Label]) -> None:
        """Store the answers of the model against which the loss account is kept, by the samples' ids."""
        with self.transaction():
            query = "replace into first_answers select id, ? from samples where id = ?"
            self._db.executemany(query, [(_dumped(answer), sample_id) for sample_id, answer in answers.items()])

    def clear_first_answers(self) -> None:
        """Delete them all."""
        self._db.execute("delete from first_answers")

    def has_readings(self) -> bool:
        """Whether any sample is the reading of a device."""
        query = "select 1 from provenance where keys glob ? limit 1"
        return bool(self._db.execute(query, ('*"device":"[^"]*',)).fetchall())

    def set_teacher(self, sample_id: str, teacher: str) -> None:
        """Note that a teacher has been asked about a sample."""
        self._db.execute("update samples set teacher = ? where id = ?", (teacher, sample_id))

    def reset_teacher(self) -> None:
        """Let the teacher see all samples without a label again."""
        self._db.execute("update samples set teacher = '' where labeller is null and teacher != ''")

    def hold(self, sample_id: str, held_for: str) -> None:
        """Keep a sample from jobs, and put it first in the queue for labels."""
        self.revision += 1
        self._db.execute("update samples set held_for = ? where id = ?", (held_for, sample_id))

    def held(self, held_for: str) -> dict[str, int]:
        """Return the sizes of the samples that are held for a purpose, by their ids, the newest first."""
        query = "select id, bytes from samples where held_for = ? and held_for != '' order by at desc"
        return dict(self._db.execute(query, (held_for,)))

    def holders(self) -> set[str]:
        """Return the candidates for which samples are held."""
        return {holder for (holder,) in self._db.execute("select distinct held_for from samples where held_for != ''")}

    def release(self, held_for: str) -> None:
        """Make a candidate's samples ordinary ones, which follow all that jobs have so far."""
        self.revision += 1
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
        for sample in self._select("id = ?", sample_id):
            return sample
        raise NotFound(f"there is no sample {sample_id!r:.60}", why="it may have expired, or been forgotten")

    def samples(self) -> Iterator[Sample]:
        """Yield all samples, the oldest first."""
        return self._select("1 order by rowid")

    def ids(self) -> list[str]:
        """Return the ids of all samples."""
        return [sample_id for (sample_id,) in self._db.execute("select id from samples")]

    def oldest(self, before: float, count: int, since: float = 0.0) -> list[Sample]:
        """Return the oldest samples from before this time."""
        return [*self._select("at >= ? and at < ? order by at, id limit ?", since, before, count)]

    def page(self, after: int, count: int) -> tuple[list[Sample], int | None]:
        """Return the next samples, and ``after`` for the page that follows; None at the end."""
        query = "select max(rowid) from (select rowid from samples where rowid > ? order by rowid limit ?)"
        (last,) = self._db.execute(query, (after, count)).fetchone()
        return [*self._select("rowid > ? and rowid <= ?", after, last)], last

    def of_request(self, request_id: str, digest: str = "") -> list[Sample]:
        """Return the samples of the requests with this id, and with this body if one is given."""
        return [*self._select("(request = ? or body_id = ?) and ? in ('', digest)", request_id, request_id, digest)]

    def of_device(self, source: str, device: str, since: float, count: int) -> list[Sample]:
        """Return a device's readings from this time on, the newest first; of a window, only the last row."""
        condition = (
            "at >= ? and source = ? and row + 1 = rows and json_extract(keys, '$.device') = ?"
            " and json_extract(keys, '$.measured_at') >= ? order by at desc limit ?"
        )
        return [*self._select(condition, since, source, device, since, count)]

    def with_digest(self, digest: str, row: int, request_id: str = "") -> list[Sample]:
        """Return up to two samples of this row of requests with the same body, first those with this id."""
        return [*self._select("digest = ? and row = ? order by request != ? limit 2", digest, row, request_id)]

    def labelled(self) -> Iterator[Sample]:
        """Yield the samples with a label, in the order of labelling."""
        return self._select("label is not null order by labelled_at, rowid")

    def newest_label_time(self) -> float:
        """Return when the last sample got its first label; 0 if none has one."""
        return float(self._db.execute("select coalesce(max(labelled_at), 0) from samples").fetchone()[0])

    def queue(self, labeller: Labeller | None, count: int, *, skipped: int = 0) -> list[Sample]:
        """Return samples that have this labeller, or no label: the disputed first, then the newest."""
        return [
            *self._select("labeller is ? order by held_for = '', at desc limit ? offset ?", labeller, count, skipped)
        ]

    def untaught(self, teacher: str) -> Sample | None:
        """Return the next sample without a label that this teacher has not seen: the disputed first, in their order."""
        found = [*self._select("labeller is null and teacher != ? order by held_for = '', at limit 1", teacher)]
        return found[0] if found else None

    def least_valuable(self, usual: str = "") -> Generator[Sample, None, None]:
        """Yield the samples in the order in which they give way, each kind the oldest first.

        Those without a label come first, except for the newest quarter of the data set: a full one must still have
        samples that wait for labels. Then come model-labelled samples, those with other labels, and the rest.
        Age is that of the request: the order in which labels arrive often depends on their class.
        Failures are rare, so readings with another class than ``usual`` stay longer, in up to a quarter of the store.
        """
        waiting = "held_for = '' and labeller is null"
        (count,) = self._db.execute(f"select count(*) from samples where {waiting}").fetchone()  # noqa: S608 - constant
        surplus = max(0, count - self.count // 4)
        yield from self._select(f"{waiting} order by at limit ?", surplus)
        yield from self._select("held_for = '' and labeller = 'model' order by at")
        labelled = "+held_for = '' and labeller != 'model'"  # "+": use by_age
        rare = "select rowid from samples where source != '' and file = '' and label != ? order by at desc limit ?"
        spared = _dumped(usual), self.count // 4 if usual else 0
        for test in ("not in", "in"):
            yield from self._select(f"{labelled} and samples.rowid {test} ({rare}) order by at, id", *spared)
        yield from self._select(f"{waiting} order by at limit -1 offset ?", surplus)
        yield from self._select("held_for != '' order by at")

    def by_lot(self) -> Generator[Sample, None, None]:
        """Yield the samples by their random ids, so that age and label have no say in which give way."""
        yield from self._select("1 order by id desc")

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
        self._request_bytes = int(self._db.execute("select total(length(packed)) from requests").fetchone()[0])
        self.count, self.bytes = int(count), int(size) + self._request_bytes

    def _erase(self, condition: str, *values: object) -> None:
        chosen = f"from requests where {condition}"
        size = int(self._db.execute(f"select total(length(packed)) {chosen}", values).fetchone()[0])
        self._db.execute(f"delete {chosen}", values)
        self.bytes, self._request_bytes = self.bytes - size, self._request_bytes - size

    def _unlink(self, sample: Sample) -> None:
        if sample.file:
            (self.pictures / sample.file).unlink(missing_ok=True)

    def _select(self, condition: str, *values: object) -> Iterator[Sample]:
        query = (
            f"select {_COLUMNS}, coalesce(weight, 1.0), is_settled, keys, derives_from"  # noqa: S608 - constants
            f" from samples left join origins on sample = id left join provenance on owner = id where {condition}"
        )
        for *row, cells, answer, label, weight, is_settled, keys, origins in self._db.execute(query, values):
            row.extend((_loaded(cells), _loaded(answer), _loaded(label), weight, bool(is_settled)))
            row.extend((Keys(**_loaded(keys)) if keys else NO_KEYS, _origins("[]" if origins is None else origins)))
            yield Sample(*row)


def has_lost_content(folder: Path) -> bool:
    """Whether the database is empty beside files of its samples. Without those, a kill may have cut its creation."""
    if not is_empty(folder / FILE_NAME):
        return False
    return (folder / LABELLED).exists() or any(folder.glob("pictures/*"))


def is_damaged(folder: Path) -> bool:
    """Read every page of a store that another process may have open. Other failures raise ``sqlite3.Error``."""
    try:
        with closing(open_existing(folder / FILE_NAME, FORMAT, timeout_s=COPY_WAIT_S)) as database:
            check_pages(database)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not FORMAT.is_damage(error):
            raise
        return True
    return is_empty(folder / FILE_NAME)


def copy_database(folder: Path, copy: BinaryIO) -> list[str]:
    """Copy the database of a store that another process may have open, and return the names of its pictures."""
    with closing(open_existing(folder / FILE_NAME, FORMAT, timeout_s=COPY_WAIT_S)) as database:
        database.execute("begin")  # from the first read on, this keeps writers out
        check_pages(database)
        pictures = [name for (name,) in database.execute("select file from samples where file != ''")]
        with (folder / FILE_NAME).open("rb") as original:
            shutil.copyfileobj(original, copy)
    return pictures


def read_origins(folder: Path) -> tuple[set[Origin], bool]:
    """Return the origins in a store that another process may have open, and whether some samples have none."""
    with closing(open_existing(folder / FILE_NAME, FORMAT)) as database:
        query = "select (select count(*) from samples) > (select count(*) from provenance)"
        origins = {origin for text in _distinct_origins(database) for origin in _origins(text)}
        return origins, bool(database.execute(query).fetchone()[0]) or "[]" in _distinct_origins(database)


def read_fact(folder: Path, name: str) -> Any:
    """As ``SampleStore.fact``, without changing anything in the folder."""
    with closing(open_existing(folder / FILE_NAME, FORMAT)) as database:
        row = database.execute("select value from facts where name = ?", (name,)).fetchone()
        return row and _loaded(row[0])


def datasets_in(samples_dir: Path) -> list[str]:
    """Return the names of the data sets that have a database there."""
    return sorted(file.parent.name for file in samples_dir.glob(f"[!.]*/{FILE_NAME}"))


def list_locked(samples_dir: Path) -> list[str]:
    """Return the data sets whose samples are locked after a restore, or may be because their file is busy."""
    locked = []
    for name in datasets_in(samples_dir):
        try:
            is_locked = read_fact(samples_dir / name, RESTORED)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            is_locked = not FORMAT.is_damage(error)
        if is_locked:
            locked.append(name)
    return locked


def read_oldest_time(samples_dir: Path) -> float:
    """Return the time of the oldest sample of all data sets that can be read; infinite without any."""
    times = [math.inf]
    for name in datasets_in(samples_dir):
        path = samples_dir / name / FILE_NAME
        with suppress(sqlite3.Error, UnicodeDecodeError), closing(open_existing(path, FORMAT)) as database:
            times += (at for (at,) in database.execute("select at from samples order by at limit 1"))
    return min(times)


def read_key_terms(folder: Path) -> tuple[str, set[tuple[str, ...]]]:
    """Return a store's ``person``, and the residencies of its data set and of its samples."""
    terms = read_fact(folder, TERMS) or {}
    origins, _ = read_origins(folder)
    return terms.get("person", ""), {tuple(terms.get("residency", ())), *(origin.residency for origin in origins)}


def _distinct_origins(database: sqlite3.Connection) -> Iterator[str]:
    text, query = "", "select min(derives_from) from provenance where derives_from > ?"
    while text := database.execute(query, (text,)).fetchone()[0]:
        yield text


@lru_cache(maxsize=256)  # a data set has a few
def _origins(text: str) -> tuple[Origin, ...]:
    try:
        return tuple(
            Origin(origin["kind"], origin["name"], tuple(require_type(origin["residency"], list)))
            for origin in require_type(_loaded(text), list)
        )
    except (TypeError, KeyError):
        raise DamagedContent("the residency of a sample is damaged") from None


def _dumped(value: Any) -> str | None:
    return None if value is None else orjson.dumps(value).decode()


def _loaded(text: str | None) -> Any:
    try:
        return None if text is None else orjson.loads(text)
    except ValueError:
        raise DamagedContent("a stored value is damaged") from None
