"""A server in a thread that answers like vLLM and Ollama; its texts are the words of the question, backwards."""

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOO_LONG = (
    "This model's maximum context length is 64 tokens. However, you requested 99 tokens in the messages, "
    "Please reduce the"
    " length of the messages."
)


class SmallModelServer:
    """Listens at a free port of this machine, or at the one it had before."""

    def __init__(self, *models, host="127.0.0.1", port=0):
        self.models, self.host, self.port = models, host, port
        self.owner = "library"
        self.tags = None
        """The models as Ollama lists them; None if it is no Ollama."""
        self.asked = []
        """(path, headers, body) of each request for a model."""
        self.pause = threading.Event()
        """Cleared: every answer stops after its first word."""
        self.pause.set()
        self.listing = threading.Event()
        """Cleared: requests for the list of models wait."""
        self.listing.set()
        self.left = threading.Event()
        """Set when a client has gone before the end of its answer."""
        self.refusal = None
        """(status, body) with which requests are answered."""
        self.routes = {}
        """Functions that answer at further paths."""
        self.start()

    @property
    def url(self):
        return f"http://{self.host}:{self.port}/v1"

    def start(self, tls=None):
        self.http = ThreadingHTTPServer((self.host, self.port), Handler)
        if tls is not None:
            self.http.socket = tls.wrap_socket(self.http.socket, server_side=True)
        self.http.daemon_threads, self.http.small = True, self
        self.port = self.http.server_port
        self.thread = threading.Thread(target=self.http.serve_forever, args=(0.01,), daemon=True)
        self.thread.start()

    def stop(self):
        self.http.shutdown()
        self.thread.join()
        self.http.server_close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.pause.set()
        self.listing.set()
        self.stop()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def parse_request(self):
        """A server that has stopped takes no further request on a connection that was kept open."""
        self.close_connection = True
        return self.server.socket.fileno() >= 0 and super().parse_request()

    def do_GET(self):
        self.server.small.listing.wait()
        if self.path == "/api/tags" and self.server.small.tags is not None:
            self.answer(200, {"models": self.server.small.tags})
            return
        rows = [
            {"id": name, "object": "model", "created": 1725453316, "owned_by": self.server.small.owner}
            for name in self.server.small.models
        ]
        self.answer(200, {"object": "list", "data": rows})

    def do_POST(self):
        small = self.server.small
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.body = body
        small.asked.append((self.path, dict(self.headers), body))
        if small.refusal is not None:
            self.answer(*small.refusal)
        elif self.path in small.routes:
            small.routes[self.path](self)
        elif self.path.startswith(("/v1/responses", "/v1/messages")):
            self.answer(404, b"404 page not found")
        elif self.path == "/v1/embeddings":
            row = {"object": "embedding", "index": 0, "embedding": [0.5, -0.25]}
            usage = {"prompt_tokens": 2, "total_tokens": 2}
            self.answer(200, {"object": "list", "data": [row], "model": body["model"], "usage": usage})
        else:
            words = body["messages"][-1]["content"].split()[::-1]
            with suppress(ConnectionError):
                (self.stream if body.get("stream") else self.whole)(body, words)

    def whole(self, body, words):
        if not self.server.small.pause.is_set():
            self.connection.settimeout(60)
            if not self.connection.recv(1):  # the client has gone
                self.server.small.left.set()
            return
        message = {"role": "assistant", "content": " ".join(words)}
        self.answer(
            200,
            {
                "id": "chatcmpl-871",
                "object": "chat.completion",
                "created": 1725453316,
                "model": body["model"],
                "system_fingerprint": "fp_ollama",
                "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
                "usage": {"prompt_tokens": 26, "completion_tokens": len(words), "total_tokens": 26 + len(words)},
            },
        )

    def begin_stream(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream; charset=utf-8")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()

    def stream(self, body, words):
        self.begin_stream()
        start = {"id": "chatcmpl-e1b", "object": "chat.completion.chunk", "created": 1725453316, "model": body["model"]}
        for index, word in enumerate(words):
            delta = {"role": "assistant", "content": word + " "}
            choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": None}
            self.event(json.dumps({**start, "choices": [choice]}))
            if not index and not self.server.small.pause.is_set():
                self.connection.settimeout(60)
                if not self.connection.recv(1):
                    self.server.small.left.set()
                return
        choice = {"index": 0, "delta": {"content": ""}, "finish_reason": "stop"}
        self.event(json.dumps({**start, "choices": [choice]}))
        usage = {"prompt_tokens": 26, "total_tokens": 26 + len(words), "completion_tokens": len(words)}
        self.event(json.dumps({**start, "choices": [], "usage": usage}))
        self.event("[DONE]")
        self.wfile.write(b"0\r\n\r\n")

    def event(self, text):
        data = f"data: {text}\n\n".encode()
        self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))
        self.wfile.flush()

    def answer(self, status, content, headers=()):
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        for name, value in {"Content-Type": "application/json", **dict(headers)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)
