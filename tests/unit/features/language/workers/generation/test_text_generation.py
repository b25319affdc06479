"""Requests that join, leave and share beginnings get the tokens that they would get alone."""

import random

import numpy as np
import pytest

from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.text_generation import StepFailed, TextGeneration
from tests.unit.workers.small_decoder import SIZE, TOKENS, small_decoder

MODEL = small_decoder()


def make(rows: int = 3, model: bytes = MODEL, cache_bytes: int = 16 << 20) -> Decoder:
    return Decoder(model, None, context_max=1024, head_size=SIZE, rows=rows, threads=1, cache_bytes=cache_bytes)


def alone(decoder: Decoder, prompt: list[int], count: int) -> list[int]:
    """Compute everything again for each token."""
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(int(decoder.run(np.array([tokens]), 0, [0])[0].argmax()))
    return tokens[len(prompt) :]


def test_requests_that_come_and_go_get_the_same_tokens_as_alone() -> None:
    seeded = random.Random(7)
    beginning = [seeded.randrange(TOKENS) for _ in range(40)]
    lengths = [1, 5, 130, 3, 90, 300, 2, 45, 33, 60, 7, 129]
    waiting = [
        beginning * (index % 2) + [seeded.randrange(TOKENS) for _ in range(length)]
        for index, length in enumerate(lengths)
    ]
    wanted = {index: seeded.randrange(1, 20) for index in range(len(waiting))}
    expected = {i: alone(make(1), prompt, wanted[i]) for i, prompt in enumerate(waiting)}
    generation, under_way, found, reused = TextGeneration(make()), {}, {}, 0
    arrivals = list(enumerate(waiting))
    while arrivals or under_way:
        if arrivals and generation.has_room(len(arrivals[0][1])) and seeded.random() < 0.4:
            index, prompt = arrivals.pop(0)
            sequence = generation.join(prompt)
            reused += sequence.cached
            under_way[sequence] = index
        for sequence, scores in generation.step():
            sequence.tokens.append(int(scores.argmax()))
            index = under_way[sequence]
            if len(sequence.tokens) == len(waiting[index]) + wanted[index]:
                found[index] = sequence.tokens[len(waiting[index]) :]
                generation.leave(sequence)
                del under_way[sequence]
    assert found == expected
    assert reused >= 40 * 3


def test_a_conversation_goes_on_where_it_ended() -> None:
    decoder = make()
    generation = TextGeneration(decoder)
    first = generation.join(range(40))
    for _, scores in generation.step():
        first.tokens.append(int(scores.argmax()))
    generation.leave(first)
    second = generation.join([*range(40), *range(10)])
    assert second.cached == 40
    ((_, scores),) = generation.step()
    expected = make(1).run(np.array([second.tokens]), 0, [0])[0]
    np.testing.assert_allclose(scores, expected, atol=1e-4)


def test_requests_go_on_when_the_model_fails_on_another_one() -> None:
    generation = TextGeneration(make())
    good = generation.join(range(20))
    generation.step()
    good.tokens.append(1)
    wrong = generation.join([1, 2, TOKENS])
    assert [sequence for sequence, _ in generation.step()] == [good]
    good.tokens.append(1)
    with pytest.raises(StepFailed, match="out of data bounds") as failed:
        generation.step()
    assert failed.value.sequences == {wrong}
    generation.leave(wrong)
    ((one, _),) = generation.step()
    assert one is good


@pytest.mark.slow
def test_texts_that_outgrow_the_memory_take_turns_and_conversations_that_have_ended_make_room() -> None:
    token_bytes, prompts = make().token_bytes, [[1] * 300, [2] * 500, [3] * 400]
    decoder = make(cache_bytes=1152 * token_bytes)
    assert (decoder.rows, decoder.context) == (3, 1024)
    generation = TextGeneration(decoder)
    generation.leave(read(generation, prompts[0]))
    assert generation.used_bytes == 320 * token_bytes
    first = generation.join(prompts[1])
    assert not generation.has_room(500)
    assert generation.has_room(400)
    second = generation.join(prompts[2])
    wanted, paused = 160, 0
    while len(second.tokens) < 400 + wanted:
        for sequence, scores in generation.step():
            sequence.tokens.append(int(scores.argmax()))
            if sequence is first and len(first.tokens) == 500 + wanted:
                generation.leave(first)
        paused += second.row < 0
        assert generation.used_bytes <= 1152 * token_bytes
    assert paused > 10
    assert first.tokens[500:] == alone(make(1), prompts[1], wanted)
    assert second.tokens[400:] == alone(make(1), prompts[2], wanted)


def read(generation: TextGeneration, prompt: list[int]) -> TokenSequence:
    """Join, and wait until the whole prompt was read."""
    sequence = generation.join(prompt)
    while not generation.step():
        pass
    return sequence
