"""The figures that open the results page, and where each stands in the results files."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any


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
    """Whether the row's ``others`` are other programs, and not Atoll at other sizes."""

    def find(self, results: Path) -> tuple[dict[str, Any] | None, dict[str, float]]:
        """Return Atoll's row (None unless exactly one matches) and the values of others by name."""
        file = results / f"{self.benchmark}.json"
        rows = json.loads(file.read_text()) if file.exists() else []
        ours = [one for one in rows if one["table"] == self.table and fnmatchcase(one["name"], self.row)]
        if len(ours) != 1:
            return None, {}
        others = dict(ours[0].get("others", {})) if self.is_compared else {}
        for one in rows:
            is_peer = one["table"] != self.table and fnmatchcase(one["name"], self.peer_rows)
            if is_peer and one["value"] is not None:
                others[one["table"].replace("==", " ")] = one["value"]
        return ours[0], others

    def best_first(self, values: Mapping[str, float]) -> list[tuple[str, float]]:
        """Return the names and values, from the best to the worst."""
        return sorted(values.items(), key=lambda one: one[1], reverse=self.is_more_better)


HEADLINES = (
    Headline(
        "Requests to a tiny ONNX model, 8 clients",
        "inference",
        "other_servers",
        "vad: requests a second at concurrency 8",
        is_more_better=True,
    ),
    Headline(
        "The same relative to the bare server, in a longer run",
        "inference",
        "minimal_server",
        "vad: requests a second at concurrency 8, relative to *",
        is_more_better=True,
    ),
    Headline(
        "A large ONNX model at 8 clients, default settings: speed relative to BentoML",
        "inference",
        "large_model",
        "det at concurrency 8, default settings: *",
        is_more_better=True,
    ),
    Headline(
        "A 12-megapixel JPEG through ResNet-50: speed of reduced relative to full decoding",
        "tasks",
        "Pictures",
        "*: speed relative to full decoding",
        is_more_better=True,
    ),
    Headline(
        "Embeddings: speed of int8 relative to fp32",
        "tasks",
        "Embeddings",
        "*: speed relative to fp32",
        is_more_better=True,
    ),
    Headline(
        "64 texts from 8 clients with int8: speed relative to transformers",
        "tasks",
        "Texts",
        "*: speed relative to transformers",
        is_more_better=True,
    ),
    Headline(
        "Memory of an idle server with three models",
        "inference",
        "other_servers",
        "memory of all processes (PSS), idle",
    ),
    Headline(
        "Pictures a second through OCR in Python, 8 clients",
        "code_models",
        "text of a picture",
        "pictures a second, 8 clients",
        is_more_better=True,
    ),
    Headline(
        "One stream of SmolLM2-135M, default settings", "language_defaults", "", "one stream", is_more_better=True
    ),
    Headline(
        "A picture of 640 x 640 at an idle site, default settings",
        "defaults",
        "det, 640 x 640",
        "requests a second, 1 client",
        is_more_better=True,
    ),
    Headline("CPU for a camera's 360p frame, beyond the model", "streams", "Cost", "360p: CPU a frame *"),
    Headline("The same at 1080p", "streams", "Cost", "1080p: CPU a frame *"),
    Headline("A round of MNIST at 8 sites", "training", "Atoll", "a round, with TLS*", peer_rows="*: a round"),
    Headline("5 rounds of your own PyTorch code at 4 sites", "own_code", "Atoll", "5 rounds", peer_rows="5 rounds"),
    Headline("CPU of an idle site among 20", "mesh", "20 sites", "idle CPU, mean, with mDNS"),
    Headline("All of 20 sites notice a killed one", "mesh", "20 sites", "SIGKILL of a process, all notice, p50"),
    Headline(
        "All of 20 sites notice a vanished host",
        "mesh",
        "partitions and stalls, 20 sites",
        "host vanishes (black hole), all notice, p50",
    ),
    Headline(
        "The next round ends after the aggregator is killed",
        "demo",
        "",
        "aggregator SIGKILL in mid-round to next commit",
    ),
    Headline(
        "Longest pause in answers after a serving site is killed",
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
