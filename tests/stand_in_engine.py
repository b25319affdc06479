"""A stand-in for the programs ``vllm`` and ``sglang``. It runs no model.

It is for what the real ones in ``tests/real_engines`` cannot be made to do: use several GPUs, run out of room, get
stuck, tell what they were given, and restart within a second. Its command lines, routes, output and errors are theirs.

``install_stand_in(folder, "vllm")`` returns the program for ``[engines.vllm]``. The words of an answer are
``adapter=RANK`` (0 for the base), ``gpus=0,1``, ``loaded=COUNT``, ``active=COUNT`` (adapters with requests),
``salt=SALT`` and ``cached=0|1``, and then ``word`` up to ``max_tokens``. A child process named ``stand-in-core`` stands
for the engine's core, which fails when it takes up a prompt with ``POISON``, and after 30 words for one with
``LATE_CRASH``. These variables change it:

- ``STAND_IN_LOAD_S``: how long it loads.
- ``STAND_IN_TOKEN_S``: how long each word takes.
- ``STAND_IN_RUNNING``: how many requests fit its cache. The others wait.
- ``STAND_IN_FAILURE``: a file of the engine and an error, with which a start with adapters fails.
"""

import argparse
import json
import os
import signal
import socketserver
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NoReturn

CORE = "stand-in-core"
POISON = "poison"
LATE_CRASH = "late-crash"
DYING_DELAY_S = float(os.environ.get("STAND_IN_DYING_DELAY_S", "0"))
"""On a busy machine, the server of vLLM takes this much longer to tell that its core is dead, and to end."""
CONTEXT = 4096
STUCK_RANK = 7
"""As vLLM, it never ends the unloading of an adapter with this rank."""
IS_VLLM = Path(sys.argv[0]).name == "vllm"
DEAD = "The server had an error while processing your request."
FLAGS = {
    "vllm": (
        (
            "uds served-model-name runner load-format tensor-parallel-size gpu-memory-utilization max-model-len"
            " max-num-seqs max-loras max-cpu-loras dtype quantization kv-cache-dtype tool-call-parser reasoning-parser"
        ),
        (
            "enable-prompt-tokens-details disable-uvicorn-access-log no-enable-log-requests enable-lora enforce-eager"
            " enable-auto-tool-choice"
        ),
    ),
    "sglang": (
        (
            "model-path host port served-model-name load-format tp-size mem-fraction-static context-length"
            " max-running-requests chunked-prefill-size max-device-loras lora-target-modules log-level-http dtype"
            " quantization kv-cache-dtype tool-call-parser reasoning-parser"
        ),
        "enable-metrics enable-cache-report is-embedding disable-radix-cache enable-lora sleep-on-idle",
    ),
}
"""Those with a value, and the switches."""


def install_stand_in(folder: Path, engine: str) -> Path:
    """Write the program into ``folder/bin``, and return its path."""
    program = folder / "bin" / engine
    program.parent.mkdir(parents=True, exist_ok=True)
    program.write_text(f"#!{Path(sys.executable).resolve()} -IS\n{Path(__file__).read_text()}")
    program.chmod(0o755)
    return program


def parse_arguments() -> argparse.Namespace:
    engine = "vllm" if IS_VLLM else "sglang"
    parser = argparse.ArgumentParser(prog=engine)
    parser.add_argument("command", choices=["serve"])
    ranks = (1, 8, 16, 32, 64, 128, 256, 320, 512) if IS_VLLM else None
    parser.add_argument("--max-lora-rank", type=int, default=16, choices=ranks)
    if IS_VLLM:
        parser.add_argument("model_path")
    valued, switches = FLAGS[engine]
    for flag in valued.split():
        parser.add_argument(f"--{flag}")
    for flag in switches.split():
        parser.add_argument(f"--{flag}", action="store_true")
    return parser.parse_args()


def log(message: str, level: str = "INFO") -> None:
    vllm = f"(EngineCore pid={os.getpid()}) {level} {time.strftime('%m-%d %H:%M:%S')} [core.py:1]"
    prefix = vllm if IS_VLLM else time.strftime("[%Y-%m-%d %H:%M:%S TP0]")
    os.write(2, f"{prefix} {message}\n".encode())


def fail_start(file: str, error: str) -> NoReturn:
    trace = ["Traceback (most recent call last):", f'  File "/engine/{file}", line 1, in load', error]
    if IS_VLLM:
        for line in ("EngineCore failed to start.", *trace):
            log(line, "ERROR")
        sys.exit("(APIServer pid=1) RuntimeError: Engine core initialization failed. See root cause above.")
    log("Scheduler hit an exception: " + "\n".join(trace))
    log("Received sigquit from a child process. It usually means the child failed.")
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError


def load_model(arguments: argparse.Namespace) -> None:
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    if int(arguments.tensor_parallel_size if IS_VLLM else arguments.tp_size) > len(gpus):
        fail_start("worker.py", "RuntimeError: CUDA error: invalid device ordinal")
    if not [file.read_bytes() for file in Path(arguments.model_path).glob("*.safetensors")]:
        fail_start("loader.py", f"RuntimeError: Cannot find any model weights with `{arguments.model_path}`")
    log("Loading model from scratch..." if IS_VLLM else "Load weight begin. avail mem=1.00 GB")
    for shard in range(5):
        os.write(2, f"\rLoading safetensors checkpoint shards: {25 * shard:3}% Completed | {shard}/4\n".encode())
        time.sleep(float(os.environ.get("STAND_IN_LOAD_S", "0")) / 5)
    if arguments.enable_lora and IS_VLLM:
        log("Direct reload does not support LoRA", "WARNING")
    if arguments.enable_lora and (failure := os.environ.get("STAND_IN_FAILURE")):
        fail_start(*failure.split(" ", 1))


class Core:
    """The child process, the adapters and the queue."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.arguments = arguments
        self.adapters: dict[str, int] = {}
        self.asked: list[str] = []
        """The adapter of each request that runs or waits."""
        self.prompts: set[str] = set()
        most = arguments.max_num_seqs if IS_VLLM else arguments.max_running_requests
        self.room = min(int(most), int(os.environ.get("STAND_IN_RUNNING", most)))
        self.running = self.waiting = 0
        self.changed = threading.Condition()
        self.is_dead = False
        self.pid = os.fork()
        if not self.pid:  # like the real one, it outlives a parent that is killed
            with suppress(OSError):
                Path("/proc/self/comm").write_text(CORE)
            while True:
                signal.pause()

    def end_with_child(self) -> None:
        """vLLM answers with errors until its watchdog ends it. SGLang kills itself."""
        os.waitpid(self.pid, 0)
        self.is_dead = True
        if IS_VLLM:
            log("vllm.v1.engine.exceptions.EngineDeadError: EngineCore encountered an issue.", "ERROR")
            time.sleep(5 + DYING_DELAY_S)
            os._exit(0)
        os.kill(os.getpid(), signal.SIGKILL)

    def crash(self) -> None:
        log("EngineCore encountered a fatal error." if IS_VLLM else "Scheduler hit an exception: Traceback", "ERROR")
        os.kill(self.pid, signal.SIGKILL)
        while not self.is_dead:
            time.sleep(0.01)

    @contextmanager
    def schedule(self, adapter: str) -> Iterator[None]:
        with self.changed:
            self.asked.append(adapter)
            self.waiting += 1
            self.changed.wait_for(lambda: self.running < self.room)
            self.waiting -= 1
            self.running += 1
        try:
            yield
        finally:
            with self.changed:
                self.asked.remove(adapter)
                self.running -= 1
                self.changed.notify()

    def format_metrics(self) -> str:
        if IS_VLLM:
            names = ("vllm:num_requests_running", "vllm:num_requests_waiting", "vllm:kv_cache_usage_perc")
        else:
            names = ("sglang:num_running_reqs", "sglang:num_queue_reqs", "sglang:token_usage")
        rank = 'engine="0"' if IS_VLLM else 'tp_rank="0"'
        labels = f'{{model_name="{self.arguments.served_model_name}",{rank}}}'
        values = (self.running, self.waiting, self.running / self.room)
        return "".join(
            f"# TYPE {name} gauge\n{name}{labels} {float(value)}\n" for name, value in zip(names, values, strict=True)
        )


class Handler(BaseHTTPRequestHandler):
    core: Core

    def log_message(self, *_: object) -> None:
        """Its access log is off."""

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client has left
            super().handle()

    def reply(self, status: int, content: object = "") -> None:
        body = (content if isinstance(content, str) else json.dumps(content, separators=(",", ":"))).encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain" if isinstance(content, str) else "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status: int, message: str) -> None:
        self.reply(status, make_error(status, message))

    def do_GET(self) -> None:
        core = self.core
        if self.path == "/health":
            time.sleep(DYING_DELAY_S if core.is_dead else 0)
            self.reply(503 if core.is_dead else 200)
        elif self.path == "/metrics" and (IS_VLLM or core.arguments.enable_metrics):
            self.reply(200, core.format_metrics())
        elif self.path == "/v1/models":
            names = (core.arguments.served_model_name, *core.adapters)
            owner = "vllm" if IS_VLLM else "sglang"
            models = [{"id": name, "owned_by": owner, "max_model_len": CONTEXT} for name in names]
            self.reply(200, {"object": "list", "data": models})
        elif self.path == "/server_info" and not IS_VLLM:
            self.reply(200, {"max_req_len": CONTEXT})
        else:
            self.reply(404, {"detail": "Not Found"})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        takes_adapters = os.environ.get("VLLM_ALLOW_RUNTIME_LORA_UPDATING") == "1"
        if self.path in ("/v1/chat/completions", "/v1/completions", "/v1/embeddings"):
            self.answer(request)
        elif IS_VLLM and takes_adapters and self.path in ("/v1/load_lora_adapter", "/v1/unload_lora_adapter"):
            self.change_vllms_adapters(request["lora_name"], request.get("lora_path"))
        elif not IS_VLLM and self.path in ("/load_lora_adapter", "/unload_lora_adapter"):
            self.change_sglangs_adapters(request["lora_name"], request.get("lora_path"))
        else:
            self.reply(404, {"detail": "Not Found"})

    def change_vllms_adapters(self, name: str, path: str | None) -> None:
        adapters, most = self.core.adapters, self.core.arguments.max_lora_rank
        if path is None and adapters.get(name) == STUCK_RANK:
            threading.Event().wait()
        if path is None and adapters.pop(name, None) is None:
            self.refuse(404, f"The lora adapter '{name}' cannot be found.")
        elif path is None:
            self.reply(200, f"Success: LoRA adapter '{name}' removed successfully.")
        elif name in adapters:
            self.refuse(400, f"The lora adapter '{name}' has already been loaded.")
        elif self.core.is_dead:
            self.refuse(500, "EngineCore encountered an issue. See stack trace (above) for the root cause.")
        elif (rank := read_rank(path)) > most:
            self.refuse(500, f"LoRA rank {rank} is greater than max_lora_rank {most}.")
        else:
            adapters[name] = rank
            log(f"Loaded new LoRA adapter: name '{name}', path '{path}'")
            self.reply(200, f"Success: LoRA adapter '{name}' added successfully.")

    def change_sglangs_adapters(self, name: str, path: str | None) -> None:
        adapters, key, error = self.core.adapters, os.environ.get("SGLANG_ADMIN_API_KEY"), None
        if self.headers["Authorization"] != f"Bearer {key}":
            self.reply(401 if key else 403, {"error": "Unauthorized" if key else "Forbidden"})
            return
        if not self.core.arguments.enable_lora:
            error = "LoRA is not enabled. Please set `--enable-lora` to enable LoRA."
        elif path is None:
            error = None if adapters.pop(name, None) else f"LoRA with name {name} does not exist."
        elif name in adapters:
            error = f"Failed to load LoRA adapter {name} because it is already loaded"
        elif (rank := read_rank(path)) > self.core.arguments.max_lora_rank:
            error = f"LoRA adapter {name} with rank {rank} is incompatible with the current LoRA memory pool"
        else:
            adapters[name] = rank
            log(f"Start load Lora adapter. Lora name={name}, path={path}")
        self.reply(400 if error else 200, {"success": not error, "error_message": error, "loaded_adapters": None})

    def answer(self, request: dict[str, Any]) -> None:
        core, model = self.core, request["model"]
        vllms = "" if model == core.arguments.served_model_name else model
        adapter = vllms if IS_VLLM else model.partition(":")[2] or request.get("lora_path")
        if adapter and adapter not in core.adapters:
            if IS_VLLM:
                self.refuse(404, f"The model `{model}` does not exist.")
            else:
                self.refuse(400, f"Got LoRA adapter that has never been loaded: {adapter}")
            return
        prompt = request.get("messages") or request.get("prompt") or request.get("input")
        log(f"Chat template rejected the request: {prompt}", "WARNING")  # both repeat parts of some requests
        if POISON in str(prompt):
            core.crash()
        cache_key = json.dumps([prompt, adapter, request.get("cache_salt")])
        self.adapter = adapter
        words = [
            f"adapter={core.adapters.get(adapter, 0)}",
            f"gpus={os.environ.get('CUDA_VISIBLE_DEVICES')}",
            f"loaded={len(core.adapters)}",
            f"active={len({*core.asked, adapter} - {'', None})}",
            f"salt={request.get('cache_salt')}",
            f"cached={int(cache_key in core.prompts)}",
        ]
        core.prompts.add(cache_key)
        words += ["word"] * ((request.get("max_tokens") or request.get("max_completion_tokens") or 0) - len(words))
        if LATE_CRASH in str(prompt):
            words[30:31] = [LATE_CRASH] * (len(words) > 30)
        usage = {"prompt_tokens": 3, "completion_tokens": len(words), "total_tokens": 3 + len(words)}
        if self.path == "/v1/embeddings":
            texts = prompt if isinstance(prompt, list) else [prompt]
            rows = [{"object": "embedding", "index": index, "embedding": [0.6, 0.8]} for index in range(len(texts))]
            self.reply(200, {"object": "list", "model": model, "data": rows, "usage": {"prompt_tokens": 3}})
        elif request.get("stream"):
            self.stream(request, words, usage)
        elif len(written := [*self.generate(words)]) < len(words):
            self.refuse(500, DEAD)
        else:
            self.reply(200, make_answer(request, "".join(written), "stop") | {"usage": usage})

    def generate(self, words: list[str]) -> Iterator[str]:
        with self.core.schedule(self.adapter):
            for word in words:
                time.sleep(float(os.environ.get("STAND_IN_TOKEN_S", "0")))
                if word == LATE_CRASH:
                    self.core.crash()
                if self.core.is_dead:
                    return
                yield f"{word} "

    def stream(self, request: dict[str, Any], words: list[str], usage: dict[str, int]) -> None:
        def send(event: object) -> None:
            self.wfile.write(f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode())

        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        for word in self.generate(words):
            send(make_answer(request, word, None))
        if self.core.is_dead:
            send(make_error(500, DEAD))
        else:
            send(make_answer(request, "", "stop"))
            if (request.get("stream_options") or {}).get("include_usage"):
                send(make_answer(request, "", None) | {"choices": [], "usage": usage})
        send("[DONE]")


def read_rank(folder: str) -> int:
    Path(folder, "adapter_model.safetensors").read_bytes()
    return int(json.loads(Path(folder, "adapter_config.json").read_text())["r"])


def make_error(status: int, message: str) -> dict[str, Any]:
    kind = {400: "BadRequestError", 404: "NotFoundError"}.get(status, "InternalServerError")
    error = {"message": message, "type": kind, "param": None, "code": status}
    return {"error": error} if IS_VLLM else {"object": "error", **error}


def make_answer(request: dict[str, Any], text: str, finish_reason: str | None) -> dict[str, Any]:
    if "messages" not in request:
        kind, content = "text_completion", {"text": text}
    elif request.get("stream"):
        kind, content = "chat.completion.chunk", {"delta": {"role": "assistant", "content": text}}
    else:
        kind, content = "chat.completion", {"message": {"role": "assistant", "content": text}}
    choice = {"index": 0, **content, "finish_reason": finish_reason}
    return {"id": "stand-in", "object": kind, "created": 1, "model": request["model"], "choices": [choice]}


def main() -> None:
    arguments = parse_arguments()
    load_model(arguments)
    Handler.core = Core(arguments)
    threading.Thread(target=Handler.core.end_with_child, daemon=True).start()
    socketserver.TCPServer.request_queue_size = 1024
    socketserver.ThreadingMixIn.daemon_threads = True
    if IS_VLLM:
        socketserver.ThreadingUnixStreamServer(arguments.uds, Handler).serve_forever()
    else:
        socketserver.ThreadingTCPServer((arguments.host, int(arguments.port)), Handler).serve_forever()


if __name__ == "__main__":
    main()
