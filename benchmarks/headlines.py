"""The figures that open the results page, and where each stands in the results files.

Where a benchmark compares several sizes, the headlines show those at which Atoll is behind too.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from figures import Figure, read_others

Row = dict[str, Any]
Results = Mapping[str, Sequence[Row]]
"""The rows of each benchmark."""


@dataclass(frozen=True)
class Peer:
    """Another program's figure, and whether it was measured together with Atoll's."""

    figure: Figure
    is_same_run: bool


@dataclass(frozen=True)
class Headline:
    """One row of a results file, under a name that is understood without its table."""

    name: str
    benchmark: str
    table: str
    row: str
    """The row's name; ``*`` stands for what varies between runs, such as a number of requests."""
    is_more_better: bool = False
    peer_rows: str = ""
    """The name of the same figure in the file's other tables, if each peer has a table of its own."""
    is_compared: bool = True
    """Whether the row's ``others`` did the same work, and are not Atoll at other sizes."""
    is_in_readme: bool = False
    """At most six, so that the README stays short."""
    summary_only: tuple[str, ...] = ()
    """The beginnings of the names of peers that the README leaves out, because a faster one stands there."""
    baseline: str = ""
    """What a ratio is relative to, if the comparison's cell should name it."""
    no_lead: str = ""
    """Why a better figure proves no lead. It takes the place of that verdict."""
    is_level_across_runs: bool = False
    """Whether Atoll was ahead in some runs and behind in others, so that one run's verdict would mislead."""

    def find_row(self, results: Results) -> Row | None:
        """Return Atoll's row, or None unless exactly one matches."""
        rows = results.get(self.benchmark, ())
        matches = [row for row in rows if row["table"] == self.table and fnmatchcase(row["name"], self.row)]
        if len(matches) != 1:
            return None
        return matches[0]

    def find_peers(self, results: Results, ours: Row) -> dict[str, Peer]:
        """Return the others by name, the best first. A table that names no run counts as a run of its own."""
        if not self.is_compared:
            return {}
        peers = {name: Peer(figure, is_same_run=True) for name, figure in read_others(ours).items()}
        for row in results[self.benchmark]:
            is_peer = row["table"] != self.table and fnmatchcase(row["name"], self.peer_rows)
            if is_peer and row["value"] is not None:
                is_same_run = "run" in ours and row.get("run") == ours["run"]
                peers[row["table"].replace("==", " ")] = Peer(Figure.from_row(row), is_same_run)
        return dict(sorted(peers.items(), key=lambda named: named[1].figure.value, reverse=self.is_more_better))


_SERVING = (
    *(
        Headline(
            f"A {size} ONNX model, 8 clients: speed relative to a bare aiohttp server",
            "inference",
            "default_settings",
            f"{model}: the same, relative to *",
            is_more_better=True,
            is_in_readme=size == "small",
            baseline="the bare server",
        )
        for size, model in (("tiny", "vad"), ("small", "cls"), ("large", "det"))
    ),
    Headline(
        "A large ONNX model, 8 clients: speed relative to BentoML",
        "inference",
        "large_model",
        "det at concurrency 8, default settings: *",
        is_more_better=True,
    ),
    Headline(
        "A tiny ONNX model, 8 clients, two threads: speed relative to the bare server",
        "inference",
        "minimal_server",
        "vad: requests a second at concurrency 8, relative to *",
        is_more_better=True,
    ),
    *(
        Headline(
            f"Requests to a {size} ONNX model, 8 clients, two threads, short run",
            "inference",
            "other_servers",
            f"{model}: requests a second at concurrency 8",
            is_more_better=True,
        )
        for size, model in (("tiny", "vad"), ("large", "det"))
    ),
    Headline(
        "Memory of an idle server with three models",
        "inference",
        "other_servers",
        "memory of all processes (PSS), idle",
    ),
    *(
        Headline(
            f"{model}, {clients}: speed relative to ONNX Runtime without a server",
            "defaults",
            table,
            f"{clients}, relative to plain ONNX Runtime",
            is_more_better=True,
        )
        for model, table in (
            ("A small model", "cls"),
            ("A large model at 224 x 224", "det, 224 x 224"),
            ("A large model at 640 x 640", "det, 640 x 640"),
        )
        for clients in ("1 client", "8 clients")
    ),
    *(
        Headline(
            f"Images a second through OCR in Python, {clients}",
            "code_models",
            "text of a picture",
            f"pictures a second, {clients}",
            is_more_better=True,
        )
        for clients in ("1 client", "8 clients")
    ),
)

_CONVERTED_MODELS = (
    Headline("Classifying 64 texts from 8 clients", "tasks", "Texts", "64 texts from 8 clients"),
    Headline(
        "The same with int8: speed relative to transformers in float32",
        "tasks",
        "Texts",
        "*: speed relative to transformers",
        no_lead="the precisions differ",
        is_more_better=True,
    ),
    Headline("The largest change of a probability by int8", "tasks", "Texts", "largest difference *, int8"),
    Headline("Embeddings of 64 sentences", "tasks", "Embeddings", "64 sentences"),
    Headline(
        "Embeddings: speed of int8 relative to fp32",
        "tasks",
        "Embeddings",
        "*: speed relative to fp32",
        is_more_better=True,
    ),
    Headline(
        "A 12-megapixel JPEG through ResNet-50: speed of reduced relative to full decoding",
        "tasks",
        "Pictures",
        "*: speed relative to full decoding",
        no_lead="both are Atoll, and the predictions differ",
        is_more_better=True,
    ),
    Headline("The change of its best class's probability by reduced decoding", "tasks", "Pictures", "change of *"),
    Headline(
        "Text from SmolLM2-135M with 8-bit weights in both servers, one stream",
        "language_defaults",
        "",
        "one stream",
        is_more_better=True,
        is_in_readme=True,
        is_level_across_runs=True,
    ),
)

_STREAMS = (
    *(
        Headline(
            f"CPU time per {size} camera frame, excluding inference, on one core",
            "streams",
            "Cost",
            f"{size}: CPU a frame *",
            is_in_readme=size == "360p",
            summary_only=("Roboflow",),
        )
        for size in ("360p", "1080p")
    ),
    Headline("Memory with one camera", "streams", "Speed", "one camera: memory"),
    Headline("Memory with six cameras", "streams", "Speed", "six cameras: memory"),
)

_TRAINING = (
    Headline(
        "5 rounds of your own PyTorch code at 4 sites, first job",
        "own_code",
        "Atoll",
        "5 rounds, first job",
        peer_rows="5 rounds, first job",
    ),
    Headline(
        "5 rounds of your own PyTorch code at 4 sites, later jobs",
        "own_code",
        "Atoll",
        "5 rounds",
        peer_rows="5 rounds",
        no_lead="may include the shutdown of the job before",
    ),
    Headline(
        "MNIST at 8 sites, until the first job's first round ends",
        "training",
        "Atoll",
        "from submission *, first job",
        peer_rows="*: from submission *, first job",
    ),
    Headline(
        "A federated round on MNIST at 8 sites, after the first",
        "training",
        "Atoll",
        "a round, with TLS*",
        peer_rows="*: a round",
        is_in_readme=True,
        summary_only=("Flower", "p2pfl"),
    ),
    *(
        Headline(
            f"Time spent training at 4 sites on links of {rate:,} Mbit/s, with 4 bits and overlap",
            "utilisation",
            "Atoll, 4 bits, ranges, overlap = 0.2",
            f"{rate} Mbit/s: time spent training",
            is_more_better=True,
            peer_rows=f"{rate} Mbit/s: time spent training",
        )
        for rate in (200, 1000)
    ),
    Headline(
        "Learning for a year with a loss budget: per cent of the error saved on bicycle rentals",
        "learning_year",
        "Bicycles with 48 trees",
        "washington: gain on *",
        is_more_better=True,
    ),
    Headline(
        "The same on flights from three airports: share of the gain of pooled retraining",
        "learning_year",
        "Flights with 48 trees",
        "share of the pooled gain",
        is_more_better=True,
    ),
    Headline(
        "The same with ten trees instead of the default 48",
        "learning_year",
        "Flights",
        "share of the pooled gain",
        is_more_better=True,
    ),
)

_FLEET = (
    Headline(
        "CPU of an idle control process: mean and range of 20 sites",
        "mesh",
        "20 sites",
        "idle CPU, mean, with mDNS",
        is_in_readme=True,
    ),
    Headline(
        "Memory of a control process: mean and range of 20 sites",
        "mesh",
        "20 sites",
        "memory of the control process (PSS), mean",
    ),
    *(
        Headline(
            f"All of {sites} notice a killed agent (best case: its port refuses connections)",
            "mesh",
            sites,
            "SIGKILL of a process, all notice, p50",
        )
        for sites in ("10 sites", "20 sites", "40 sites")
    ),
    Headline(
        "All of 20 sites notice a vanished host, as in a power cut",
        "mesh",
        "partitions and stalls, 20 sites",
        "host vanishes (black hole), all notice, p50",
        is_compared=False,
        is_in_readme=True,
    ),
    *(
        Headline(
            f"Hubs notice a power cut at a site behind NAT, {link}",
            "links",
            "an idle shop",
            f"until the hubs declare it dead: {row}, behind NAT",
        )
        for link, row in (("over 4G", "4G"), ("at a round trip of 2 s", "2 s"))
    ),
    Headline(
        "The next round ends after the aggregator is killed",
        "demo",
        "",
        "aggregator SIGKILL in mid-round to next commit",
    ),
    Headline(
        "Requests that go to the nearer of two sites",
        "routing",
        "WAN of five sites",
        "* the right site of two",
        is_more_better=True,
    ),
    Headline(
        "Longest pause in responses after a serving site is killed",
        "routing",
        "WAN of five sites",
        "SIGKILL of a serving site*: longest time without an answer",
    ),
    Headline(
        "Sent by an idle site among 1,000 (simulated)",
        "fleet",
        "1,000 simulated sites",
        "sent while idle",
        is_compared=False,
    ),
    Headline(
        "1,000 sites agree again after a partition (simulated)",
        "fleet",
        "1,000 simulated sites",
        "views agree after a third returns",
        is_compared=False,
    ),
)

HEADLINES = (*_SERVING, *_CONVERTED_MODELS, *_STREAMS, *_TRAINING, *_FLEET)
