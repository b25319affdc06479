"""From cameras to MQTT events, beside an OpenCV loop and Roboflow's InferencePipeline.

Run: make bench-streams; or one part: python benchmarks/bench_streams.py cost (3 minutes) | speed (4) | memory (32)

MediaMTX serves OpenCV's ``vtest.avi`` as H.264 cameras with 640 x 360 pixels and 15 frames a second, of which 5 are
analysed. Each program is confined to one core, and uses the detector of ``examples/people`` and Atoll's tracker. The
others run the model in their own process and publish from memory; Atoll has its sandboxes and stores each event first.

CPU and memory (PSS) are those of all processes, for Atoll the whole site. The model's time is measured alone, at 5 runs
a second. Each frame shows its number, which a few added operators return as one more box. The lag therefore runs from
the moment at which the camera sends a frame until a subscriber has its event. The slow model sleeps for 1 s a frame.

The table of costs has one camera at a time, and also the same video enlarged to 1080p at 4 Mbit/s. The others shrink
its frames with ``cv2.resize``. A Python model that returns at once shows the cost of frames that are not scaled.

Small frames cost the most extra, because each passes five processes, which costs nearly as much as for a large one.
"""

import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import av
import harness
import numpy as np
import onnx
import onnxruntime
import psutil
from daemon_cluster import found, running, scratch, wait_for
from paho.mqtt.client import CallbackAPIVersion, Client
from report import Row, publish, row, show

from tests.cameras import MediaMtx, cached, clip, vtest
from tests.mosquitto import Mosquitto
from tests.process.streams.stream_sites import (
    PEOPLE,
    apply_stream,
    has_stream_worker,
    push_code,
    stop_stream,
    table,
    wait_for_row,
)

CAMERAS, CAMERA_FPS, FPS, FRAMES = 6, 15, 5, 780
CROSSINGS = 31
"""Model-labelled, in the first ``FRAMES`` frames."""
SLOW_S = 5 / FPS
PEERS = {"OpenCV loop": "opencv", "Roboflow": "roboflow"}
PEERS_FOLDER = Path(os.environ.get("STREAM_PEERS", harness.ROOT / ".cache/stream-peers"))
LINE = "lines = { entrance = [[0.625, 0], [0.625, 1]] }\n"
SLOW = f"""
import time
import numpy as np
from numpy.typing import NDArray

def answer(image: NDArray[np.uint8], models) -> NDArray[np.float32]:
    time.sleep({SLOW_S})
    return models.numbered(image=image.transpose(2, 0, 1)[None])["boxes"][0]
"""
WHOLE = """
import numpy as np
from numpy.typing import NDArray

def answer(image: NDArray[np.uint8]) -> list:
    assert image.shape == (1080, 1920, 3)
    return []
"""
NUMBER_AS_BOX = """
numbered (uint8[1,3,360,640] image, float[1,32,5] people) => (float[1,33,5] boxes) {
    starts = Constant <value_ints = [1, 8, 8]> ()
    ends = Constant <value_ints = [2, 9, 160]> ()
    axes = Constant <value_ints = [1, 2, 3]> ()
    steps = Constant <value_ints = [1, 1, 16]> ()
    white = Constant <value_float = 255.0> ()
    powers = Constant <value_floats = [0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0]> ()
    sides = Constant <value_floats = [1.0, 0.0, 1.0, 0.0, 0.0]> ()
    corner = Constant <value_floats = [0.0, 0.0, 8.0, 1.0, 1.0]> ()
    squares = Slice (image, starts, ends, axes, steps)
    levels = Cast <to = 1> (squares)
    shares = Div (levels, white)
    bits = Round (shares)
    left = MatMul (bits, powers)
    shift = Mul (left, sides)
    box = Add (shift, corner)
    boxes = Concat <axis = 1> (box, people)
}
"""
"""Adds a box at the top edge, whose left side is half the frame's number."""


def write_numbered_clip(path: Path) -> None:
    options = {"preset": "veryfast", "tune": "zerolatency", "g": "30", "sc_threshold": "0"}
    with av.open(vtest()) as source, av.open(path, "w") as out:
        stream = out.add_stream("h264", CAMERA_FPS, options, width=640, height=360, bit_rate=500_000)
        stream.codec_context.thread_count = 1
        for number, frame in enumerate(itertools.islice(source.decode(video=0), FRAMES)):
            pixels = frame.to_ndarray(width=640, height=480, format="rgb24")[60:420]
            pixels[:16, :160] = np.repeat(255 * (number >> np.arange(10) & 1), 16)[:, None]
            out.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        out.mux(stream.encode())


def write_large_clip(path: Path) -> None:
    options = {"preset": "veryfast", "tune": "zerolatency", "g": "30", "sc_threshold": "0"}
    with av.open(cached("numbered.mp4", write_numbered_clip)) as source, av.open(path, "w") as out:
        stream = out.add_stream("h264", CAMERA_FPS, options, width=1920, height=1080, bit_rate=4_000_000)
        stream.codec_context.thread_count = 1
        for frame in itertools.islice(source.decode(video=0), 10 * CAMERA_FPS):
            out.mux(stream.encode(frame))
        out.mux(stream.encode())


def write_numbered_model(path: Path) -> None:
    model, added = onnx.load(PEOPLE), onnx.parser.parse_graph(NUMBER_AS_BOX)
    model.graph.node[-1].output[0] = "people"
    model.graph.node.extend(added.node)
    model.graph.output[0].CopyFrom(added.output[0])
    onnx.save(model, path)


def install_peers() -> None:
    if not (PEERS_FOLDER / ".complete").exists():
        packages = (
            "streamvision==0.1.3",
            f"onnxruntime=={onnxruntime.__version__}",
            "paho-mqtt",
            "orjson",
            "jmespath",
            "msgpack",
            "msgspec",
            "python-multipart",
        )
        subprocess.run([sys.executable, "-m", "venv", "--clear", PEERS_FOLDER], check=True)
        subprocess.run([PEERS_FOLDER / "bin/python", "-m", "pip", "install", "-q", *packages], check=True)
        (PEERS_FOLDER / ".complete").touch()


CORES = sorted(os.sched_getaffinity(0))


@contextlib.contextmanager
def on_measured_core() -> Iterator[None]:
    """What starts in this block gets the last core; what starts afterwards gets the others."""
    os.sched_setaffinity(0, CORES[-1:])
    yield
    os.sched_setaffinity(0, CORES[:-1] or CORES)


def model_ms(path: Path) -> float:
    options, times_ms = onnxruntime.SessionOptions(), []
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])
    image = np.random.default_rng(0).integers(0, 256, (1, 3, 360, 640), np.uint8)
    with on_measured_core():
        for _ in range(15):
            began_s = time.thread_time()
            session.run(None, {"image": image})
            times_ms.append(1000 * (time.thread_time() - began_s))
            time.sleep(1 / FPS)
    return statistics.median(times_ms)


@dataclass
class Program:
    """A program that is analysing frames."""

    pid: int
    frames: Callable[[], int]

    def processes(self) -> list[psutil.Process]:
        return [top := psutil.Process(self.pid), *top.children(recursive=True)]

    def cpu_s(self) -> dict[psutil.Process, float]:
        # The id of clock_getcpuclockid(3). The times in /proc have steps of 10 ms.
        return {process: time.clock_gettime(~process.pid << 3 | 2) for process in self.processes()}

    def memory_mib(self) -> float:
        return sum(process.memory_full_info().pss for process in self.processes()) / 2**20

    def next_count(self) -> tuple[int, float]:
        """Return the count of frames when it next changes, and the time; Atoll's changes only now and then."""
        former = self.frames()
        for _ in range(1500):
            time.sleep(0.02)
            if (count := self.frames()) != former:
                return count, time.monotonic()
        sys.exit("no frames are analysed")


@dataclass
class Measured:
    fps: float
    cpu_share: float
    memory_mib: float
    lags_ms: list[float]
    process_ms: Counter[str]
    """CPU a frame, by the process's module."""

    @property
    def frame_ms(self) -> float:
        return 1000 * self.cpu_share / self.fps


class Bench:
    """Cameras, a broker with a subscriber, and a site."""

    def __init__(self, stack: contextlib.ExitStack, cameras: int = CAMERAS) -> None:
        self.folder = folder = stack.enter_context(scratch())
        video, self.model = cached("numbered.mp4", write_numbered_clip), folder / "numbered.onnx"
        write_numbered_model(self.model)
        os.sched_setaffinity(0, CORES[:-1] or CORES)
        self.server, self.broker = stack.enter_context(MediaMtx(folder)), stack.enter_context(Mosquitto(folder))
        self.urls = [self.server.publish(f"camera{at}", video) for at in range(cameras)]
        self.lags_ms, self.crossings, self.names = [], 0, (f"run{at}" for at in itertools.count())
        client = Client(CallbackAPIVersion.VERSION2)
        client.on_message = self.take_event
        client.connect("127.0.0.1", self.broker.port)
        client.subscribe("events")
        client.loop_start()
        stack.callback(client.disconnect)
        login = {"user": self.server.USER, "password_file": self.server.password_file}
        sources = [table(f"sources.camera{at}", url=url, **login) for at, url in enumerate(self.urls)]
        sources.append(table("sources.clips", url=folder / "clips"))
        self.site = site = found(folder, "shop")
        site.configure(LINE.join([*sources, table("sinks.out", url=self.broker.url("events"))]))
        stack.enter_context(running(site))
        with on_measured_core():
            site.start()
        site.wait_ready()
        site.cli("model", "push", str(self.model), "--name", "numbered")

    def play(self, video: Path) -> None:
        """Let the first camera send another video."""
        (publisher := self.server.publishers["camera0"]).must_stop.set()
        publisher.join()
        self.server.publish("camera0", video)

    def take_event(self, _client, _data, message) -> None:
        now, event = time.monotonic(), json.loads(message.payload)
        self.crossings += event["event"] == "crossed" and event["source"] == "clips"
        if event["event"] == "answer":
            left = min((detection["box"] for detection in event["answer"]), key=lambda box: box[3])[0]
            self.lags_ms.append(1000 * (now - self.server.publishers[event["source"]].sent_at[round(left * 1280)]))

    @contextlib.contextmanager
    def atoll(self, cameras: int, events: str, sleep_s: float, model: str = "numbered") -> Iterator[Program]:
        name, source = next(self.names), "camera*" if cameras > 1 else "camera0"
        model = "slow" if sleep_s else model
        apply_stream(self.site, name, source=source, model=model, fps=FPS, events=events, sink="out")
        for at in range(cameras):
            wait_for_row(self.site, name, f"camera{at}", lambda row: row["analysed"])
        yield Program(
            self.site.process.pid, lambda: sum(stream["analysed"] for stream in self.site.get("/1/streams")["streams"])
        )
        stop_stream(self.site, name)

    @contextlib.contextmanager
    def peer(self, way: str, cameras: int, events: str, sleep_s: float) -> Iterator[Program]:
        urls = [url.replace("//", f"//{self.server.USER}:{quote(self.server.PASSWORD)}@") for url in self.urls]
        command = [PEERS_FOLDER / "bin/python", harness.ROOT / "benchmarks/streams_peers/loop.py", way, self.model]
        command += [events, str(sleep_s), str(self.broker.port), "events", *urls[:cameras]]
        with (dots := self.folder / "dots").open("w") as output, on_measured_core():
            process = subprocess.Popen(command, stdout=output, env=os.environ | {"PYTHONPATH": str(harness.ROOT)})
        try:
            wait_for(lambda: dots.stat().st_size or process.poll() is not None, 120, f"{way} analyses frames")
            assert process.poll() is None, f"{way} has ended"
            yield Program(process.pid, lambda: dots.stat().st_size)
        finally:
            process.kill()
            process.wait()

    def measure(self, program: Program, seconds: float) -> Measured:
        time.sleep(2)  # until what has piled up during the start is worked off
        first, first_at = program.next_count()
        self.lags_ms, before = [], program.cpu_s()
        time.sleep(seconds)
        used_s = {child: cpu_s - before.get(child, 0) for child, cpu_s in program.cpu_s().items()}
        lags_ms, (last, last_at) = [*self.lags_ms], program.next_count()
        fps = (last - first) / (last_at - first_at)
        process_ms = Counter[str]()
        for process, cpu_s in used_s.items():
            module = next((word for word in process.cmdline() if word.startswith("agent")), "all")
            process_ms[module.removeprefix("agent.").removeprefix("workers.")] += 1000 * cpu_s / seconds / fps
        parts = (f"{module} {frame_ms:.2f}" for module, frame_ms in process_ms.items())
        print(f"  {fps:.1f} frames a second; ms of CPU a frame:", ", ".join(parts), flush=True)
        return Measured(fps, sum(used_s.values()) / seconds, program.memory_mib(), lags_ms, process_ms)

    def count_crossings(self) -> int:
        (self.folder / "clips").mkdir()
        (self.folder / "clips/vtest.mp4").write_bytes(clip(frames=FRAMES).read_bytes())
        self.site.cli("model", "push", str(PEOPLE), "--name", "people")
        apply_stream(self.site, "count", source="clips", model="people", fps=FPS, events="tracks", sink="out")
        wait_for_row(self.site, "count", "clips", lambda row: row["analysed"] + row["still"] >= FRAMES // 2)
        wait_for(lambda: not self.site.get("/1/streams")["sinks"][0]["waiting"])
        stop_stream(self.site, "count")
        return self.crossings


def cost(bench: Bench, seconds: float, peers: dict[str, str]) -> list[Row]:
    def measure(name: str, started: contextlib.AbstractContextManager[Program]) -> Measured:
        print(name, flush=True)
        with started as program:
            return bench.measure(program, seconds)

    def of_processes(size: str, measured: Measured, *names: str) -> Iterator[Row]:
        for name in names:
            (frame_ms,) = (ms for module, ms in measured.process_ms.items() if name.replace(" ", "_") in module)
            has_goal = size != "360p" and name in ("stream worker", "gateway")
            yield row(f"{size}: {name}", frame_ms, "ms", 2.5 if has_goal else None)

    rows = []
    for size in ("360p", "1080p"):
        if size == "1080p":
            bench.play(cached("numbered-1080p.mp4", write_large_clip))
        atoll, run_ms = measure(f"Atoll, {size}", bench.atoll(1, "tracks", 0)), model_ms(bench.model)
        others = {name: measure(name, bench.peer(way, 1, "tracks", 0)).frame_ms - run_ms for name, way in peers.items()}
        own_ms = atoll.frame_ms - run_ms
        rows.append(row(f"{size}: CPU a frame beyond the model", own_ms, "ms", others=others))
        for name, other_ms in others.items():
            rows.append(row(f"{size}: ratio to {name}", own_ms / other_ms, "", 1 if name == "Roboflow" else 1.2))
        rows += of_processes(size, atoll, "connector", "decoder", "stream worker", "gateway")
    push_code(bench.site, "whole", WHOLE)
    whole = measure("Atoll, 1080p, not scaled", bench.atoll(1, "tracks", 0, "whole"))
    return [*rows, *of_processes("1080p, not scaled", whole, "stream worker", "gateway")]


def speed(bench: Bench, seconds: float, peers: dict[str, str]) -> list[Row]:
    def compare(cameras: int, events: str, sleep_s: float = 0) -> dict[str, Measured]:
        programs = {"Atoll": bench.atoll(cameras, events, sleep_s)}
        programs |= {name: bench.peer(way, cameras, events, sleep_s) for name, way in peers.items()}
        results = {}
        for name, started in programs.items():
            print(f"{name}: cameras {cameras}, events {events}, sleep {sleep_s} s", flush=True)
            with started as program:
                results[name] = bench.measure(program, seconds)
        return results

    def figure(name, results, value, unit, goal=None, **more) -> Row:
        others = {peer: value(results[peer]) for peer in peers}
        return row(name, value(results["Atoll"]), unit, goal, others=others, **more)

    def beyond_model_ms(one: Measured) -> float:
        return one.frame_ms - run_ms

    runs_ms = [model_ms(bench.model)]
    tracks, answers = compare(1, "tracks"), compare(1, "all")
    wait_for(lambda: not has_stream_worker(bench.site))
    idle = Program(bench.site.process.pid, lambda: 0)
    before, began_at = idle.cpu_s(), time.monotonic()
    runs_ms.append(model_ms(bench.model))
    idle_share = sum(cpu_s - before.get(child, 0) for child, cpu_s in idle.cpu_s().items()) / (
        time.monotonic() - began_at
    )
    six, run_ms = compare(CAMERAS, "tracks"), statistics.median(runs_ms)
    push_code(bench.site, "slow", SLOW)
    slow, crossings = compare(1, "all", SLOW_S), bench.count_crossings()
    return [
        row("the model alone", runs_ms, "ms"),
        figure("one camera: CPU a frame beyond the model", tracks, beyond_model_ms, "ms", 8),
        row("of that, what the site takes without any stream", 1000 * idle_share / FPS, "ms"),
        figure("an event for every frame: CPU a frame beyond the model", answers, beyond_model_ms, "ms", 8),
        figure("from frame to event", answers, lambda result: statistics.median(result.lags_ms), "ms", run_ms + 30),
        figure("from frame to event, p95", answers, lambda result: harness.quantile(result.lags_ms, 0.95), "ms"),
        figure("one camera: memory", tracks, lambda result: result.memory_mib, "MiB"),
        figure(
            "six cameras: frames a second of each", six, lambda result: round(result.fps / 6, 1), "", FPS, is_least=True
        ),
        figure("six cameras: share of one core", six, lambda result: 100 * result.cpu_share, "%", 100),
        figure("six cameras: CPU a frame beyond the model", six, beyond_model_ms, "ms", 8),
        figure("six cameras: memory", six, lambda result: result.memory_mib, "MiB"),
        figure(
            f"slow model: longest lag in {seconds:g} s",
            slow,
            lambda result: max(result.lags_ms) / 1000,
            "s",
            1 + 2 * SLOW_S,
        ),
        row(f"crossings: error against {CROSSINGS} model-labelled", abs(100 * crossings / CROSSINGS - 100), "%", 10),
    ]


def memory(bench: Bench, minutes: float) -> list[Row]:
    """Count anonymous memory, which unlike PSS does not depend on what else runs on the machine."""
    push_code(bench.site, "slow", SLOW)
    with bench.atoll(CAMERAS, "tracks", 0) as program, bench.atoll(1, "all", SLOW_S):
        time.sleep(2 * minutes)
        first, used_mib, files = program.frames(), [], []
        for _ in range(30):
            time.sleep(2 * minutes)
            processes = program.processes()
            used_mib.append(
                sum(process.memory_info().rss - process.memory_info().shared for process in processes) / 2**20
            )
            files.append(sum(process.num_fds() for process in processes))
            print(f"{used_mib[-1]:.1f} MiB, {files[-1]} open files", flush=True)
        frames = program.frames() - first
    growth = 100 * (statistics.median(used_mib[-3:]) / statistics.median(used_mib[:3]) - 1)
    return [
        row(f"frames in {minutes:g} minutes, of six cameras and a stream with the slow model", frames),
        row("anonymous memory of the site", used_mib, "MiB"),
        row("its growth", growth, "%", 2),
        row("open files", files),
        row("slow model: longest lag", max(bench.lags_ms) / 1000, "s", 1 + 2 * SLOW_S),
    ]


def main() -> None:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("part", nargs="?", choices=("cost", "speed", "memory"), help="default: all")
    parser.add_argument("--quick", action="store_true", help="measure briefly, and do not publish")
    parser.add_argument("--no-peers", action="store_true", help="measure only Atoll, and do not publish")
    args = parser.parse_args()
    for part in [args.part] if args.part else ["cost", "speed", "memory"]:
        if part != "memory" and not args.no_peers:
            install_peers()
        with contextlib.ExitStack() as stack:
            if part == "cost":
                rows = cost(Bench(stack, 1), 6 if args.quick else 14, {} if args.no_peers else PEERS)
            elif part == "speed":
                rows = speed(Bench(stack), 5 if args.quick else 10, {} if args.no_peers else PEERS)
            else:
                rows = memory(Bench(stack), 1 if args.quick else 30)
        if args.quick or args.no_peers:
            show(rows)
        else:
            publish("streams", {part.capitalize(): rows})


if __name__ == "__main__":
    main()
