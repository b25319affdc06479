"""``echo`` with ``logprobs`` gives the probabilities that transformers gives to the prompt's tokens."""

import json
import mmap

import numpy as np
import pytest
from test_generation_request_loop import answers

from agent.features.language.logic.openai_response_bodies import TextResponse
from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.comparison.decoder_comparison import in_float32
from agent.features.language.workers.convert.decoder_export import main
from agent.features.language.workers.generation.completion_state import Completion
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.text_generation import TextGeneration
from agent.features.language.workers.generation.token_sampling import log_probabilities
from agent.features.language.workers.generation.tokenizer_and_chat_template import Language
from tests.unit.workers.small_decoder import END, SIZE, TOKENS, language_notes, small_decoder
from tests.unit.workers.tiny_generators import scores_of, tiny_generator

pytestmark = pytest.mark.slow
ECHO = {"echo": True, "logprobs": 1, "temperature": 0}


def choice_of(answer):
    return json.loads(TextResponse("c", "m", 0, is_chat=False).whole(answer))["choices"][0]


def echoed(**request):
    ((_, answer),), *_ = answers(language_notes(), ECHO | {"stream": False} | request)
    return choice_of(answer) if "text" in answer else answer


def test_the_probabilities_are_those_of_transformers(tmp_path) -> None:
    tiny_generator(tmp_path / "model")
    main(tmp_path / "model", tmp_path / "made", "fp32")
    with (tmp_path / "made/model.onnx.data").open("rb") as file:
        weights = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    generation = TextGeneration(
        Decoder(
            in_float32((tmp_path / "made/model.onnx").read_bytes()),
            weights,
            context_max=1024,
            head_size=16,
            rows=2,
            threads=1,
            cache_bytes=16 << 20,
        )
    )
    prompt = np.random.default_rng(3).integers(3, 256, 90).tolist()
    expected = np.array([log_probabilities(row) for row in scores_of(tmp_path / "model")(prompt)])
    for tokens_max in (0, 1):  # the second finds the prompt in the cache, which has no scores
        request = read_text_request(ECHO | {"prompt": [prompt], "max_tokens": tokens_max})
        completion = Completion(Language(language_notes()), request, 1024)
        sequence = generation.join(completion.start)
        while not completion.finish:
            for _, scores in generation.step():
                completion.take(sequence, scores)
        generation.leave(sequence)
        found = choice_of(completion.response())["logprobs"]
        assert len(found["tokens"]) == len(prompt) + tokens_max
        assert (found["token_logprobs"][0], found["top_logprobs"][0]) == (None, None)
        own = expected[np.arange(len(prompt) - 1), prompt[1:]]
        np.testing.assert_allclose(found["token_logprobs"][1 : len(prompt)], own, atol=2e-3)
        best = [max(logprob.values()) for logprob in found["top_logprobs"][1:]]
        np.testing.assert_allclose(best, expected.max(1)[: len(best)], atol=2e-3)


def test_offsets_count_characters_of_the_text_that_was_sent() -> None:
    found = echoed(prompt="aüb", max_tokens=1, logit_bias={"99": 100})
    assert (found["text"], found["finish_reason"]) == ("aübc", "length")
    assert found["logprobs"]["tokens"] == ["<|start|>", "a", "�", "�", "b", "c"]
    assert found["logprobs"]["text_offset"] == [0, 0, 1, 1, 2, 3]


def test_the_end_of_the_text_has_an_entry_too() -> None:
    """Harnesses drop the last entry, which would otherwise be one of the prompt."""
    found = echoed(prompt=[97, 98], max_tokens=1, logit_bias={str(END): 100})
    assert (found["text"], found["logprobs"]["tokens"]) == ("ab", ["a", "b", "<|end|>"])


def test_a_prompt_of_one_token_and_one_without_probabilities_are_repeated() -> None:
    assert echoed(prompt=[97], max_tokens=0)["logprobs"]["token_logprobs"] == [None]
    found = echoed(prompt="ab", max_tokens=0, logprobs=None)
    assert (found["text"], found["logprobs"]) == ("ab", None)


def test_a_token_of_another_model_is_refused() -> None:
    assert f"has the token {TOKENS}, and the model's last one is" in echoed(prompt=[1, TOKENS])["error"]


def test_prompts_that_are_rated_together_get_what_each_gets_alone() -> None:
    def rated(*prompts):
        decoder = Decoder(
            small_decoder(), None, context_max=1024, head_size=SIZE, rows=3, threads=1, cache_bytes=16 << 20
        )
        generation, language = TextGeneration(decoder), Language(language_notes())
        requests = (read_text_request(ECHO | {"prompt": prompt, "max_tokens": 1}) for prompt in prompts)
        completions = [Completion(language, request, 1024) for request in requests]
        running = {generation.join(completion.start): completion for completion in completions}
        while running:
            for sequence, scores in generation.step():
                running[sequence].take(sequence, scores)
                if running[sequence].finish:
                    del running[sequence]
                    generation.leave(sequence)
        return [[each["logprob"] for each in completion.response()["logprobs"][1:]] for completion in completions]

    prompts = "ab", "The longest of the three", "another one"
    for prompt, together in zip(prompts, rated(*prompts), strict=True):
        np.testing.assert_allclose(together, rated(prompt)[0], atol=1e-4)
