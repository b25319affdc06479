"""``atoll stream try``: runs a stream of a catalog file on a video, with this site's model, and sends no events."""

import argparse
import json
import sys
from dataclasses import asdict
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from agent.cli.shared.config_lookup import admin_client, effective_settings
from agent.cli.shared.output import abridged, clean, print_json
from agent.cli.shared.text_files import read_text, unwritable
from agent.config.settings import SiteSettings
from agent.drivers.system.extras import require
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.features.streams.logic.answers import StreamDryRun
from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import UsageError
from agent.logic.catalog.toml_format import read
from agent.wire.documents.stream import Stream

FILE_BYTES_MAX: Final = 64 << 20
"""As for ``atoll apply``."""
CLASSES_SHOWN: Final = 20
TRIAL_S_MAX: Final = 24 * 3600.0
"""A large model on a CPU takes ten times as long as the video plays."""


def try_stream(args: argparse.Namespace) -> int:
    """Write the events and a video with boxes, and print how many events of each kind there are."""
    stream, settings = _stream(args.file, args.stream), effective_settings(args)
    source, part = _source(settings, stream, args.source)
    events, video = (args.out / f"{stream.name}-{end}" for end in ("events.jsonl", "boxes.mp4"))
    if not args.video.is_file():
        raise UsageError(f"{args.video} is not a file", mend="give --video a recording, such as an MP4 file")
    if video.exists() and video.samefile(args.video):
        raise UsageError(f"{video} would be overwritten", mend="name another directory with --out")
    admin_client(args).get("/1/status")  # its error says why the agent cannot be reached
    require("video", f"stream {stream.name} cannot be tried here")
    try:
        args.out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise unwritable(args.out, error) from None
    files = {"events_file": str(events), "video_file": str(video)}
    order = {"stream": asdict(stream), "clip": str(args.video.resolve()), "socket": str(settings.calls_socket), **files}
    order["framing"] = asdict(part.framing)
    order |= {"lines": part.lines, "zones": part.zones, "residency": part.residency}
    order["counting"] = {"inside": part.inside, "stay_s_max": part.stay_s_max}
    command = module_command("agent.features.streams.workers.stream_dry_run")
    outcome = run_process(command, TRIAL_S_MAX, stdin=json.dumps(order).encode(), watch=_show_progress)
    _show_progress(b"\r\x1b[K")
    if outcome.failure:
        is_elsewhere = "may not leave its site" in outcome.reason
        mend = f"try it at a site that serves {stream.model}; `atoll model list` names them" if is_elsewhere else ""
        raise UsageError(f"stream {stream.name} could not be tried", why=clean(outcome.reason), mend=mend)
    found = StreamDryRun(
        stream=stream.name, source=source, **json.loads(outcome.output), events_file=str(events), video_file=str(video)
    )
    if args.json:
        print_json(found)
    else:
        _print_summary(found)
    return 0


def _stream(file: Path, name: str | None) -> Stream:
    streams = [body for body in read(read_text(file, FILE_BYTES_MAX), str(file)).values() if isinstance(body, Stream)]
    if len(chosen := [stream for stream in streams if name in (None, stream.name)]) == 1:
        return chosen[0]
    if not streams:
        raise UsageError(f"{file} has no stream", mend="add [stream.NAME] with a source and a model")
    raise UsageError(
        f"the streams of {file} are {', '.join(stream.name for stream in streams)}", mend="choose one with --stream"
    )


def _source(settings: SiteSettings, stream: Stream, name: str | None) -> tuple[str | None, SourceSection]:
    """Return the source that the video stands for; one without lines and zones if the stream has none here."""
    names = [
        source
        for source in settings.get_tables(SourceSection)
        if (source == name if name else fnmatchcase(source, stream.source))
    ]
    if len(names) > 1 or (name and not names):
        raise UsageError(
            "several sources match the stream" if names else f"this site has no source {name}",
            why=f"this site has {', '.join(names or settings.get_tables(SourceSection)) or 'none'}",
            mend="say with --source whose lines and zones apply",
        )
    if not names:
        return None, SourceSection()
    return names[0], DrawnShapes(settings.identity_dir).applied(settings.get_tables(SourceSection))[names[0]]


def _show_progress(text: bytes) -> None:
    if sys.stderr.isatty() and text.startswith(b"\r"):
        print(text.partition(b"\n")[0].decode(errors="replace"), end="", file=sys.stderr, flush=True)


def _print_summary(found: StreamDryRun) -> None:
    print(f"model    {found.model}, {found.model_ms:g} ms a frame")
    print(f"frames   {found.analysed} analysed, {found.still} still, {found.damaged} damaged")
    print(f"source   {found.source or 'none matches at this site, so there are no lines or zones'}")
    print(f"classes  {clean(abridged(found.classes, CLASSES_SHOWN)) or 'none seen'}")
    print(f"video    {found.video_file}")
    print(f"events   {found.events_file}")
    for kind, count in sorted(found.events.items()) or [("events", 0)]:
        print(f"{count:>7}  {clean(kind)}")
