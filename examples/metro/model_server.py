"""Stands in for vLLM on a GPU: a real language model behind OpenAI's chat API, which can be made slow or broken."""

import json
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import torch
import transformers

PORT = 18080
MODEL_NAME = "smollm2"
ANSWER_TOKENS_MAX = 64


class ModelServer(ThreadingHTTPServer):
    def __init__(self, host: str, repository: str) -> None:
        transformers.logging.disable_progress_bar()
        torch.set_num_threads(1)  # the sites need the other cores
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(repository)
        self._model = transformers.AutoModelForCausalLM.from_pretrained(repository, dtype=torch.float32)
        self._generating = threading.Lock()
        self.delay_s = 0.0
        self.is_broken = False
        super().__init__((host, PORT), _Handler)

    def complete(self, request: dict[str, Any]) -> dict[str, Any]:
        delay_s = self.delay_s
        time.sleep(delay_s)
        tokens_max = min(request.get("max_tokens", ANSWER_TOKENS_MAX), ANSWER_TOKENS_MAX)
        with self._generating:
            prompt = self._tokenizer.apply_chat_template(
                request["messages"], add_generation_prompt=True, return_tensors="pt"
            )
            tokens = self._model.generate(**prompt, max_new_tokens=tokens_max, do_sample=False)[0]
            prompt_tokens = prompt["input_ids"].shape[1]
            text = self._tokenizer.decode(tokens[prompt_tokens:], skip_special_tokens=True)
        finish_reason = "stop" if tokens[-1] == self._tokenizer.eos_token_id else "length"
        return {
            "id": f"chatcmpl-{uuid.uuid4().hex}",
            "object": "chat.completion",
            "created": int(datetime.now(UTC).timestamp()),
            "model": MODEL_NAME,
            "choices": [
                {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": finish_reason}
            ],
            "usage": {
                "prompt_tokens": prompt_tokens,
                "completion_tokens": len(tokens) - prompt_tokens,
                "total_tokens": len(tokens),
            },
            # Not part of the API. It proves to the client that no site can have measured a shorter time.
            "delay_s": delay_s,
        }


class _Handler(BaseHTTPRequestHandler):
    server: ModelServer

    def do_GET(self) -> None:
        """List the model even while it is broken, so that only real requests reveal the fault."""
        self._respond(HTTPStatus.OK, {"object": "list", "data": [{"id": MODEL_NAME, "object": "model"}]})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.server.is_broken:
            self._respond(HTTPStatus.INTERNAL_SERVER_ERROR, {"error": {"message": "simulated failure of the GPU"}})
        elif self.path != "/v1/chat/completions" or request.get("stream"):
            self._respond(HTTPStatus.BAD_REQUEST, {"error": {"message": "this server only chats, without streaming"}})
        else:
            self._respond(HTTPStatus.OK, self.server.complete(request))

    def _respond(self, status: HTTPStatus, body: dict[str, Any]) -> None:
        content = json.dumps(body).encode()
        with suppress(ConnectionError):  # the site hangs up if the fallback has answered first
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Keep the requests out of the example's output."""


@contextmanager
def run_model_server(host: str, repository: str) -> Iterator[ModelServer]:
    """Serve the model of this repository on Hugging Face."""
    with ModelServer(host, repository) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
