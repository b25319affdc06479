"""``agent.features.language.cli.chat`` against a real HTTP server that answers as ``/v1/chat/completions`` does."""

import io
import json
from http.server import BaseHTTPRequestHandler
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

DONE = "data: [DONE]\n\n"


def event(text: str | None) -> str:
    return f"data: {json.dumps({'choices': [{'delta': {'content': text}}]})}\n\n"


class Gateway(BaseHTTPRequestHandler):
    answers: list[str]
    """Bodies, the last of which answers all further requests."""
    seen: list[tuple[dict[str, Any], str | None]]
    status = 200
    models = ("smol",)

    def do_POST(self) -> None:
        assert self.path == "/v1/chat/completions"
        content = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.seen.append((content, self.headers.get("Atoll-Residency")))
        body = (self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]).encode()
        self.send_response(self.status)
        self.send_header("Atoll-Served-By", "paris")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        name = self.path.removeprefix("/v1/models").strip("/")
        is_found = not name or name in self.models
        unknown = {"error": {"message": f"there is no language model {name!r}; GET /v1/models lists them"}}
        body = json.dumps({"data": [{"id": model} for model in self.models]} if is_found else unknown).encode()
        self.send_response(200 if is_found else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def gateway(canned: "CannedSite", serve_http) -> type[Gateway]:
    answers = [event("Bonjour\x1b") + event(None) + event(" !") + DONE]
    kind = type("Fresh", (Gateway,), {"seen": [], "answers": answers})
    canned.http = f"127.0.0.1:{serve_http(kind)}"
    return kind


@pytest.fixture
def typed(monkeypatch: pytest.MonkeyPatch) -> list[str | BaseException]:
    """What a person types at a terminal, line by line."""
    lines: list[str | BaseException] = []

    def read(_: str) -> str:
        line = lines.pop(0) if lines else EOFError()
        if isinstance(line, BaseException):
            raise line
        return line

    monkeypatch.setattr("builtins.input", read)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    return lines


def pipe(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))


def test_a_question_is_answered_with_nothing_but_the_text(atoll: "Atoll", gateway: type[Gateway]) -> None:
    found = atoll("chat", "smol:2", "Bon", "jour?", "--system", "Be kind.", "--temperature", "0.5", "--residency", "FR")
    assert (found.code, found.out, found.err) == (0, "Bonjour\N{REPLACEMENT CHARACTER} !\n", "")
    ((content, label),) = gateway.seen
    assert label == "FR"
    assert content == {
        "model": "smol:2",
        "stream": True,
        "temperature": 0.5,
        "messages": [{"role": "system", "content": "Be kind."}, {"role": "user", "content": "Bon jour?"}],
    }


def test_a_question_comes_through_a_pipe_alone_or_within_a_text(
    atoll: "Atoll", gateway: type[Gateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    for words, question in (((), "Ça va ?"), (("Translate:", "-"), "Translate: Ça va ?")):
        pipe(monkeypatch, "Ça va ?\n")
        assert atoll("chat", "smol", *words).code == 0
        assert gateway.seen[-1][0]["messages"] == [{"role": "user", "content": question}]
    pipe(monkeypatch, " \n")
    found = atoll("chat", "smol")
    assert (found.code, "there is no question" in found.err) == (1, True)


def test_json_is_the_whole_answer_of_the_api(atoll: "Atoll", gateway: type[Gateway]) -> None:
    whole = {"choices": [{"message": {"content": "Oui"}}]}
    gateway.answers[:] = [json.dumps(whole)]
    assert json.loads(atoll("chat", "smol", "Oui?", "--json").out) == whole
    assert gateway.seen[0][0]["stream"] is False


def test_a_conversation_is_remembered_until_it_begins_again(
    atoll: "Atoll", gateway: type[Gateway], typed: list[str | BaseException]
) -> None:
    typed += ["One?", "", KeyboardInterrupt(), "Two?", "/new", "Three?", "/exit", "never asked"]
    found = atoll("chat", "smol", "--system", "S")
    assert (found.code, found.err) == (0, "")
    assert found.out.count("[served by paris]") == 3
    said = [[message["content"] for message in content["messages"]] for content, _ in gateway.seen]
    assert said == [["S", "One?"], ["S", "One?", "Bonjour\x1b !", "Two?"], ["S", "Three?"]]
    assert atoll("chat", "smol", "--json").code == 1


def test_a_failed_answer_is_told_and_forgotten(
    atoll: "Atoll", gateway: type[Gateway], typed: list[str | BaseException]
) -> None:
    error = f"data: {json.dumps({'error': {'message': 'the site has gone'}})}\n\n"
    gateway.answers[:] = [event("Bon") + error, event("Bon"), *gateway.answers]
    typed += ["One?", "Two?", "Three?"]
    found = atoll("chat", "smol")
    assert found.code == 0
    assert "why: the site has gone" in found.err
    assert "why: the site has closed the connection" in found.err
    assert [len(content["messages"]) for content, _ in gateway.seen] == [1, 1, 1]
    gateway.status, gateway.answers = 404, ['{"error": {"message": "there is no smol"}}']
    found = atoll("chat", "smol", "One?")
    assert (found.code, "why: there is no smol" in found.err) == (1, True)


def test_ctrl_c_ends_the_answer_and_not_the_program(
    atoll: "Atoll", gateway: type[Gateway], typed: list[str | BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    import agent.features.language.cli.chat  # noqa: PLC0415

    real = agent.features.language.cli.chat.clean_lines

    def interrupted(text: str) -> str:
        if len(gateway.seen) == 1 and text == " !":
            raise KeyboardInterrupt
        return real(text)

    monkeypatch.setattr(agent.features.language.cli.chat, "clean_lines", interrupted)
    typed += ["One?", "Two?"]
    found = atoll("chat", "smol")
    assert found.code == 0
    assert " [stopped]\n" in found.out
    assert [message["content"] for message in gateway.seen[1][0]["messages"]] == ["One?", "Bonjour\x1b !", "Two?"]


def test_thoughts_are_dim_in_a_conversation_and_no_part_of_it(
    atoll: "Atoll", gateway: type[Gateway], typed: list[str | BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    thought = f"data: {json.dumps({'choices': [{'delta': {'reasoning_content': 'So?'}}]})}\n\n"
    gateway.answers = [thought + event("Oui") + DONE]
    typed += ["Vraiment ?"]
    assert "Oui" in (piped := atoll("chat", "smol").out)
    assert "So?" not in piped, "a file has no dim text"
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    gateway.seen.clear()
    typed += ["Vraiment ?", "Vraiment ?"]
    assert "\x1b[2mSo?\x1b[0mOui\n" in atoll("chat", "smol").out
    assert gateway.seen[1][0]["messages"][1] == {"role": "assistant", "content": "Oui"}
    assert atoll("chat", "smol", "Vraiment ?").out == "Oui\n"


def test_the_only_model_needs_no_name(atoll, gateway, monkeypatch):
    pipe(monkeypatch, "Ça va ?")
    assert (atoll("chat").code, gateway.seen[0][0]["model"]) == (0, "smol")
    gateway.models = ("smol", "big")
    assert "try: `atoll chat big`\n       `atoll chat smol`\n" in atoll("chat").err
    gateway.models = ()
    assert "atoll serve hf:" in atoll("chat").err


@pytest.mark.usefixtures("gateway")
def test_an_unknown_model_is_told_before_the_first_question(atoll, typed):
    typed += ["never asked"]
    found = atoll("chat", "llama3")
    assert (found.code, found.out, typed) == (1, "", ["never asked"])
    assert "`atoll chat smol`" in found.err
    assert "atoll serve llama3 --upstream" in found.err


def test_the_commands_of_other_chat_programs_are_not_sent_to_the_model(atoll, gateway, typed):
    typed += ["One?", "/clear", "/?", "Two?", "/bye", "never asked"]
    assert atoll("chat", "smol").out.count("/exit quits") == 2
    assert [len(content["messages"]) for content, _ in gateway.seen] == [1, 1]
