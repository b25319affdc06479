"""``atoll source try``: shows whether a source works, whether the agent runs or not."""

import argparse
import base64
import json
import sys
from dataclasses import asdict, replace
from datetime import datetime
from pathlib import Path
from typing import Final

from agent.cli.shared.catalog_document_submission import find_bodies
from agent.cli.shared.config_lookup import admin_client, effective_settings
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.text_files import unwritable
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.features.streams.logic.answers import SourceDryRun, TriedReadings, TriedRow
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import AtollError, NotFound, UsageError
from agent.wire.answers.streams import SiteStreams
from agent.wire.documents.stream import Stream

MESSAGE_CHARS_SHOWN: Final = 1000
START_S_MAX: Final = 120.0
"""For starting the processes and waiting for the first frame."""


def try_source(args: argparse.Namespace) -> int:
    """Read the source for a while, report what has arrived, and save the last frame."""
    settings = effective_settings(args)
    sources = DrawnShapes(settings.identity_dir).applied(settings.get_tables(SourceSection))
    if (part := sources.get(args.name)) is None:
        raise NotFound(
            "this site has no source of that name",  # not repeated: it may be an address with a password
            why=f"it has {', '.join(sources) or 'none'}",
            mend="add [sources.NAME] to its settings",
        )
    path, seconds = args.out or Path(f"{args.name}.jpg"), vars(args)["for"]
    if path.suffix.lower() not in (".jpg", ".jpeg") or (part.path and part.path.resolve() == path.resolve()):
        raise UsageError(f"the frame cannot be saved as {path}", mend="give --out another name that ends in .jpg")
    site = settings.site.name or (
        SiteStreams.read(admin_client(args).get("/1/own-streams")).site if "{site}" in part.client_id else ""
    )
    spec = part.spec(args.name, site, is_gated=False)
    access = {"socket": str(settings.calls_socket), "residency": part.residency}
    streams = [asdict(stream) | access for stream in _applied_streams(args) if stream.reads(args.name)]
    # The broker would disconnect the streams, and drop the readings that it keeps for them.
    if spec.client_id and (streams or _may_have_session(settings.inbox_path)):
        spec = replace(spec, client_id=f"{spec.client_id}-try")
        print(f"note: a stream uses the source's client id, so this connects as {spec.client_id}", file=sys.stderr)
    asked = json.dumps(
        {"spec": asdict(spec), "seconds": seconds, "lines": part.lines, "zones": part.zones, "streams": streams}
    )
    command = module_command("agent.features.streams.workers.sources.source_dry_run")
    outcome = run_process(command, START_S_MAX + 2 * seconds, stdin=asked.encode())
    if outcome.failure:
        raise UsageError(f"source {args.name} could not be tried", why=outcome.reason)
    found = SourceDryRun.merge(SourceDryRun(source=args.name), SourceDryRun.read(json.loads(outcome.output)))
    if fault := found.fault:
        last = f"; the last message is {found.message:.{MESSAGE_CHARS_SHOWN}}" if found.message else ""
        raise UsageError(
            f"source {args.name} does not work", why=clean(fault.evidence + last), mend=clean(fault.remedy)
        )
    if jpeg := found.jpeg:
        del found.jpeg
        try:
            path.write_bytes(base64.b64decode(jpeg))
        except OSError as error:
            raise unwritable(path, error) from None
        found.file = str(path)
    if args.json:
        print_json(found)
    elif jpeg:
        print(f"codec    {clean(found.codec)}, {found.width} x {found.height}")
        print(f"rate     {found.rate_per_s:g} frames a second; {found.damaged} damaged")
        print(f"CPU      {found.cpu_percent:g} % of a core for fps = {spec.fps:g}, without the model")
        print(f"frame    saved as {path}")
    else:
        print(f"rate     {found.rate_per_s:g} readings a second; {found.damaged} not JSON")
        print(f"topic    {clean(found.topic)}")
        _print_readings(TriedReadings.read(found))
    return 0


def _may_have_session(inbox: Path) -> bool:
    try:
        return inbox.exists()
    except PermissionError:
        return True


def _applied_streams(args: argparse.Namespace) -> list[Stream]:
    try:
        return find_bodies(admin_client(args), Stream, "stream")
    except AtollError:  # the agent need not run
        return []


def _print_readings(found: TriedReadings) -> None:
    for device, problem in found.clock_problems.items():
        print(clean(f"time     {device}: {problem}"))
    _print_rows("rows", found.rows)
    for stream in found.streams:
        outcome = stream.problem or f"model {stream.model} gets"
        _print_rows(f"stream {stream.stream}: {outcome}", stream.rows)


def _print_rows(title: str, rows: list[TriedRow]) -> None:
    print(clean(title))
    for row in rows:
        values = json.dumps(row.values_, ensure_ascii=False) if "values" in row else f"left out: {row.left_out}"
        print(" ", f"{datetime.fromtimestamp(row.at).astimezone():%F %T}", clean(row.device), clean(values))
