"""Keeps the latest log records of a site's processes in a file, for ``atoll logs`` and ``atoll support-bundle``.

Control process and gateway append to the same file, each with a thread, so that a slow disk delays neither. A record is
a line with a JSON object: ``at`` (Unix seconds), ``process``, ``level``, ``name``, ``text``. Secrets are removed before
it is written. When the file is full it replaces the former one. What the disk refuses is left out: everything is also
written to standard error. What model workers print there is not kept, because it may quote requests.

The workers of streams and samples handle data all the time, so every value in their records counts as a quote. Their
``text`` and their standard error have only our own fixed words. ``quote`` has the whole line, for the operator.

A file beside the log says until when each restriction held, so that records stay closed after their source is removed.
"""

import fcntl
import logging
import os
import queue
import re
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from logging.handlers import QueueHandler, QueueListener
from math import inf
from pathlib import Path
from traceback import format_tb
from typing import Any, get_args, get_type_hints
from zlib import crc32

import orjson

from agent.drivers.system.state_files import read_state_file, replace_file, require_type
from agent.foundation.errors import AtollError, Corruption
from agent.foundation.secret_redaction import HIDDEN, redacted
from agent.logic.training.origin_policy import ANYONE, Recipient
from agent.wire.answers.health import LogRecord
from agent.wire.origin import RESTRICTIONS_MAX, UNKNOWN, Origin

FILE_BYTES_MAX = 2 << 20
"""About 15,000 records; there are two such files."""
WAITING_MAX = 1000
"""Records that wait for the disk; more are left out."""
TEXT_CHARS_MAX = 8192
"""A long traceback."""
CHAIN_MAX = 8
"""Causes of an exception that are looked at."""
READ_MAX = 5000
"""Records read at once."""
_OLD_JOB_ERROR = re.compile(r"job \S+: (no update for round \d+|the [a-z ]+ was not evaluated here|\w+ failed): ")
"""Earlier releases have logged the errors of jobs' code in full, as ``atoll.site``. The file outlives an upgrade."""
_JOB_METRICS = re.compile(r"job \S+ ended after \d+ rounds(?:, model \w+)?+, ")
"""The metrics follow, and the record does not name the job's residency."""
_DATA_PROCESSES = ("streams", "learning")
_DATA_LOGGERS = ("atoll.streams", "gateway.requests")
"""Each of their records in other processes tells that an input has come."""
_PLACEHOLDER = re.compile(r"%[-#+.\d]*[a-z]")

_log = logging.getLogger("atoll.daemon")


class _WithoutValues(logging.Formatter):
    """Keeps the fixed words of our own messages, and the type and place of an exception."""

    def format(self, record: logging.LogRecord) -> str:
        is_ours = record.name.startswith(("atoll.", "agent.")) and isinstance(record.msg, str)
        bare = copy(record)
        bare.message = _PLACEHOLDER.sub(HIDDEN, record.msg) if is_ours else HIDDEN
        if record.exc_info and (error := record.exc_info[1]) is not None:
            while isinstance(error, BaseExceptionGroup):  # its own place only names a group of tasks
                error = error.exceptions[0]
            bare.message += f"\nTraceback:\n{''.join(format_tb(error.__traceback__))}{type(error).__name__}"
        return self.formatMessage(bare)


class _Formatter(logging.Formatter):
    """Leaves out the texts of exceptions that may quote a request: all but the system's and our own."""

    def formatException(self, ei: Any) -> str:  # noqa: N802 - the base's name
        text, error = super().formatException(ei), ei[1]
        for _ in range(CHAIN_MAX):
            if error is None:
                break
            if not isinstance(error, (AtollError, OSError)) and str(error):
                text = text.replace(str(error), HIDDEN)
            error = error.__cause__ or error.__context__
        return text


class _Enqueuer(QueueHandler):
    """Passes records to the thread.

    A record may have ``private``: the part of its text that must not leave this site (``extra`` of the logging calls).
    """

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        """Format the record and remove its private part."""
        fresh = copy(record)
        fresh.exc_text = None  # another handler may have formatted the exception
        found: logging.LogRecord = super().prepare(fresh)
        if private := getattr(record, "private", ""):
            found.msg = found.message = found.message.replace(private, HIDDEN)
        return found

    def enqueue(self, record: logging.LogRecord) -> None:
        with suppress(queue.Full):
            self.queue.put_nowait(record)


class _QuoteEnqueuer(_Enqueuer):
    """Passes on the records of a worker that handles data."""

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        """Keep the whole line beside the text."""
        found = super().prepare(record)
        found.quote = logging.Formatter().format(record)
        return found


class _Writer(logging.Handler):
    """Appends records to the file."""

    def __init__(self, path: Path, process: str) -> None:
        super().__init__()
        self._path, self._process = path, process

    def emit(self, record: logging.LogRecord) -> None:
        line = {
            "at": round(record.created, 3),
            "process": self._process,
            "level": record.levelname.lower(),
            "name": record.name,
            "text": redacted(record.getMessage())[:TEXT_CHARS_MAX],
        }
        if quote := getattr(record, "quote", ""):
            line["quote"] = redacted(quote)[:TEXT_CHARS_MAX].encode(errors="replace").decode()
        with suppress(OSError):
            _append(self._path, orjson.dumps(line) + b"\n")


def keep_recent(path: Path, process: str) -> Callable[[], None]:
    """Keep this process's log records from now on; returns a function that stops this and flushes the rest."""
    waiting: queue.Queue[logging.LogRecord] = queue.Queue(WAITING_MAX)
    handles_data = process in _DATA_PROCESSES
    handler = _QuoteEnqueuer(waiting) if handles_data else _Enqueuer(waiting)
    handler.setFormatter(_WithoutValues() if handles_data else _Formatter())
    if handles_data:  # nothing can be erased from the journal
        for other in logging.getLogger().handlers:
            other.setFormatter(_WithoutValues(f"{process}: %(levelname)s: %(message)s"))
    listener = QueueListener(waiting, _Writer(path, process))
    logging.getLogger().addHandler(handler)
    listener.start()

    def end() -> None:
        logging.getLogger().removeHandler(handler)
        with suppress(queue.Empty):
            while waiting.full():
                waiting.get_nowait()  # room for the mark that ends the thread
        listener.stop()

    return end


def read_recent(
    path: Path,
    records_max: int,
    *,
    since: float = 0.0,
    after: str = "",
    bytes_max: int = 1 << 30,
    recipient: Recipient = ANYONE,
    origins: Sequence[Origin] = (),
) -> tuple[list[LogRecord], str]:
    """Return the latest records, oldest first, and a mark; pass it as ``after`` to read only newer ones next time.

    Args:
        path: the file.
        records_max: how many at most.
        since: Unix seconds of the oldest record.
        after: a mark from an earlier call; an unknown mark is ignored.
        bytes_max: limit of their total size.
        recipient: who gets the records.
        origins: of the site's present inputs. Records about inputs and alerts are figures of them all.
    """
    closed_until, has_quotes = withheld_until(path, recipient, origins), recipient.may_get(origins, "quotes")
    lines: deque[bytes] = deque()
    mark = after
    for part in (_former(path), path):
        with suppress(OSError), part.open("rb") as file:
            first = file.readline()
            number = f"{crc32(first):08x}"
            start = 0
            if after.startswith(f"{number}:"):
                lines.clear()
                start = int(after.partition(":")[2])
            file.seek(start)
            data = file.read(2 * FILE_BYTES_MAX)
            end = data.rfind(b"\n") + 1
            lines.extend(data[:end].splitlines())
            mark = f"{number}:{start + end}"
    found: list[LogRecord] = []
    while lines and len(found) < min(records_max, READ_MAX):
        line = lines.pop()
        bytes_max -= len(line) + 1
        if bytes_max < 0:
            break
        with suppress(ValueError):
            record = orjson.loads(line)
            if record.get("name") == "atoll.site" and (old := _OLD_JOB_ERROR.match(record["text"])):
                record["text"] = old[0] + HIDDEN
            if recipient.kind == "elsewhere" and (ended := _JOB_METRICS.match(record["text"])):
                record["text"] = ended[0] + "see atoll job show for its metrics"
            if quote := record.pop("quote", ""):
                record["text"] = quote if has_quotes else record["text"]
            elif record.get("process") in _DATA_PROCESSES and not has_quotes:
                record["text"] = HIDDEN  # an earlier release has written it
            is_figure = _is_about_input(record) or record.get("name") == "atoll.alerts"
            if record["at"] >= since and (record["at"] > closed_until or not is_figure):
                found.append(LogRecord.read(record))
    return found[::-1], mark


def withheld_until(path: Path, recipient: Recipient, origins: Sequence[Origin]) -> float:
    """Return the Unix time up to which ``recipient`` gets no records about inputs and alerts; 0 if it gets all."""
    try:
        ends = read_log_origins(path)
    except Corruption:
        ends = {UNKNOWN: inf}
    ends |= dict.fromkeys(origins, inf)
    return max((end for origin, end in ends.items() if not recipient.may_get([origin])), default=0.0)


def keep_origins(path: Path, origins: Collection[Origin], now: float) -> None:
    """Store that ``origins`` restrict the log from now on. Former ones go on restricting the records that it has.

    Raises:
        OSError: they cannot be stored.
    """
    file = _origins_file(path)
    try:
        ends = read_log_origins(path)
    except Corruption as error:
        _log.error("%s, so earlier records about inputs stay at this site: %s", error.what, error.why)
        ends = {UNKNOWN: inf}
    oldest, newest, has_data = now, now, False  # the clock may have been set back
    for part in (path, _former(path)):
        with suppress(FileNotFoundError):
            for line in part.read_bytes().splitlines():
                with suppress(ValueError):
                    record = orjson.loads(line)
                    oldest, newest = min(oldest, record["at"]), max(newest, record["at"])
                    has_data |= record.get("process") in _DATA_PROCESSES
    if has_data and not file.exists():  # an earlier release has written them, perhaps of a source that is gone
        ends[UNKNOWN] = inf
    ends = {origin: min(end, newest) for origin, end in ends.items() if end >= oldest}
    if len(ends) > RESTRICTIONS_MAX:
        ends = {UNKNOWN: newest}
    replace_file(file, orjson.dumps([*(ends | dict.fromkeys(origins)).items()]))


def read_log_origins(path: Path) -> dict[Origin, float]:
    """Return until when each origin restricts the log, or raise ``Corruption``."""
    mend = "restart the agent; the records about inputs that the log has so far stay at this site"
    return read_state_file(_origins_file(path), _decode_origins, mend) or {}


def _decode_origins(content: bytes) -> dict[Origin, float]:
    ends = {}
    for fields, end in require_type(orjson.loads(content), list):
        residency = tuple(require_type(place, str) for place in require_type(fields["residency"], list))
        origin = Origin(**fields | {"residency": residency})
        if origin.kind not in get_args(get_type_hints(Origin)["kind"]) or isinstance(end, (bool, str)):
            raise ValueError("not an origin with a time")
        ends[origin] = inf if end is None else float(end)
    return ends


def _origins_file(path: Path) -> Path:
    return path.with_name(f"{path.name}.origins")


def forget_quotes(path: Path) -> None:
    """Erase all records about inputs, since nobody can tell whom they concern.

    They are overwritten with blanks, so that other processes can go on appending.

    Raises:
        OSError: a file cannot be changed.
    """
    for part in (path, _former(path)):
        with suppress(FileNotFoundError), part.open("r+b", buffering=0) as file:
            start = 0
            for line in file.readall().split(b"\n"):
                try:
                    is_erased = _is_about_input(orjson.loads(line))
                except ValueError:  # cut off by a full disk or a power cut
                    is_erased = bool(line.strip())
                if is_erased:
                    os.pwrite(file.fileno(), b" " * len(line), start)
                start += len(line) + 1
            os.fsync(file.fileno())


def _is_about_input(record: dict[str, Any]) -> bool:
    return record.get("process") in _DATA_PROCESSES or record.get("name") in _DATA_LOGGERS


def _append(path: Path, line: bytes) -> None:
    with open(path, "ab", opener=partial(os.open, mode=0o600)) as file:
        file.write(line)
        file.flush()
        if file.tell() < FILE_BYTES_MAX:
            return
        fcntl.flock(file, fcntl.LOCK_EX)
        if path.stat().st_ino == os.fstat(file.fileno()).st_ino:  # else another process was first
            path.replace(_former(path))


def _former(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")
