"""Ollama completes the names of models."""

from agent.features.language.logic.server_model_names import is_same_model


def test_latest_may_be_left_out() -> None:
    assert is_same_model("qwen2.5:latest", "qwen2.5")
    assert is_same_model("qwen2.5", "qwen2.5:latest")
    assert not is_same_model("llama3.2:3b", "llama3.2")
