"""Sites with streams, driven by the commands that an operator types."""

import json
from contextlib import closing
from pathlib import Path

from daemon_cluster import ROOT, Daemon, wait_for

from agent.drivers.system.clock import wall_s
from agent.features.streams.drivers.totals_store import Batch, TotalsStore
from agent.features.streams.logic.totals import Quarter, Series, Totals, quarter_of

PEOPLE = ROOT / "examples/people/people.onnx"


def table(name: str, **keys) -> str:
    return f"[{name}]\n" + "".join(f"{key} = {json.dumps(value, default=str)}\n" for key, value in keys.items())


def apply_stream(site: Daemon, name: str, **keys) -> None:
    site.cli("apply", "-", "--yes", text=table(f"stream.{name}", **keys))


def stop_stream(site: Daemon, name: str) -> None:
    apply_stream(site, name, source="none", model="none", is_active=False)


def push_code(site: Daemon, name: str, code: str | Path, *options: str) -> None:
    if isinstance(code, str):
        (folder := site.folder / f"model-{name}").mkdir(exist_ok=True)
        (folder / "serve.py").write_text(code)
        code = folder
    site.cli("model", "push", str(code), "--name", name, *options)


def row_of(site: Daemon, stream: str, source: str) -> dict:
    return {(row["stream"], row["source"]): row for row in site.get("/1/streams")["streams"]}[stream, source]


def wait_for_row(site: Daemon, stream: str, source: str, is_wanted) -> dict:
    def ask():
        row = row_of(site, stream, source)
        assert is_wanted(row), row
        return row

    return wait_for(ask, 90, f"stream {stream} on {source}", [site])


def wait_for_progress(site: Daemon, stream: str, source: str, inputs: int = 3) -> dict:
    before = wait_for_row(site, stream, source, lambda row: row["state"] == "running")["analysed"]
    return wait_for_row(site, stream, source, lambda row: row["analysed"] >= before + inputs)


def store_visitors(site: Daemon, source: str, count: int, residency=()) -> None:
    """Give a site without a detector the totals of a former stream."""
    totals = Totals({quarter_of(wall_s()): Quarter(entered=count)})
    with closing(TotalsStore(site.state_dir / "totals.db")) as store:
        store.add([Batch({Series("former", source, "line", "entrance"): totals}, residency)])


def reasons(site: Daemon) -> str:
    return "\n".join(site.get("/1/status")["reasons"])


def wait_for_reason(site: Daemon, text: str) -> None:
    def ask():
        assert text in (found := reasons(site)), found
        return True

    wait_for(ask, 90, f"the status says {text!r}", [site])


def has_stream_worker(site: Daemon) -> bool:
    return any(row["name"] == "stream worker" for row in site.get("/1/status")["processes"])
