"""``atoll job logs`` and ``atoll model logs``."""

import json

import pytest

from agent.cli.jobs import job_and_model_logs

ID = "cancer-0000002a"


@pytest.fixture
def printed(monkeypatch):
    """Sets what the job has printed."""

    class Agent:
        text = ""

        def get(self, path):
            assert path == f"/1/jobs/{ID}/log"
            return {"id": ID, "log": self.text}

    agent = Agent()
    monkeypatch.setattr(job_and_model_logs, "admin_client", lambda _: agent)
    return lambda text: setattr(agent, "text", text)


def test_no_control_character_of_a_strangers_code_reaches_the_terminal(printed, atoll):
    printed("epoch 1\tloss 0.5\n\n\x1b[31mred\x1b[0m \x1b]0;title\x07\u202e\n50 %\r100 %\n")
    lines = [
        "epoch 1 loss 0.5",
        "",
        "red \N{REPLACEMENT CHARACTER}]0;title" + 2 * "\N{REPLACEMENT CHARACTER}",
        "50 %",
        "100 %",
    ]
    assert atoll("job", "logs", ID).out.splitlines() == lines
    found = json.loads(atoll("job", "logs", ID, "--json").out)
    assert found == {"id": ID, "log": "\n".join(lines)}


def test_the_padding_of_a_shards_log_does_not_fill_the_screen(printed, atoll):
    printed("round 1: 0 of 4 parts failed".ljust(4096) + "\n")
    assert atoll("job", "logs", ID).out == "round 1: 0 of 4 parts failed\n"


def test_silence_is_told(printed, atoll):
    printed("")
    assert atoll("job", "logs", ID).out == "The job's code has printed nothing at this site.\n"


def test_an_empty_log_of_a_model_says_where_its_code_runs(monkeypatch, atoll):
    sites = [{"name": "a", "state": "refused"}, {"name": "b", "state": "ready"}]
    rows = [{"name": "reader", "is_code": True, "sites": sites}, {"name": "double", "is_code": False, "sites": sites}]
    rows += [{"name": "chat", "engine": "vllm", "sites": sites}, {"name": "small", "kind": "gguf", "sites": sites}]
    rows += [{"name": "law", "base": "chat:1", "sites": sites}]

    class Agent:
        def get(self, path):
            return {"models": rows} if path == "/1/models" else {"log": ""}

    monkeypatch.setattr(job_and_model_logs, "admin_client", lambda _: Agent())
    assert "at this site. It runs at b; each" in atoll("model", "logs", "reader").out
    assert "double is not Python code" in atoll("model", "logs", "double").out
    for name in ("chat", "small"):
        assert "engine has printed nothing at this site. It runs at b" in atoll("model", "logs", name).out
    assert atoll("model", "logs", "law").out.endswith("the log of its base: atoll model logs chat\n")
    assert "there is no model 'raeder'" in atoll("model", "logs", "raeder").err
