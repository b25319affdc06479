"""What a language model computes next, and which row each request has."""

import random

from agent.features.language.workers.generation.schedule import TOKEN_S, Schedule, Step, TokenSequence

PIECE_BESIDE, PIECE_ALONE = 48, 128
"""Tokens of a piece at the speed that is assumed first."""


def advance(schedule: Schedule, token_s: float = TOKEN_S) -> Step | None:
    """Carry out one step; every request that gets a token gets 0."""
    while schedule.settle():
        pass
    step = schedule.next_step()
    if step is not None:
        for sequence in schedule.done(step, token_s * step.tokens):
            sequence.tokens.append(0)
    return step


def joined(schedule: Schedule, length: int, cached: int = 0) -> TokenSequence:
    sequence = TokenSequence([1] * length, cached=cached)
    schedule.join(sequence)
    return sequence


def test_a_long_prompt_lets_the_others_go_on_after_each_piece() -> None:
    schedule = Schedule(3)
    joined(schedule, 1)
    assert advance(schedule) == Step(0, 1, 1)
    long = joined(schedule, 3 * PIECE_BESIDE + 4)
    steps = [advance(schedule) for _ in range(8)]
    assert steps[:7:2] == [Step(1, 1, PIECE_BESIDE)] * 3 + [Step(1, 1, 4)]
    assert steps[1:6:2] == [Step(0, 1, 1)] * 3
    assert steps[7] == Step(0, 2, 1)
    assert len(long.tokens) == 3 * PIECE_BESIDE + 6


def test_a_short_prompt_passes_a_long_one_that_has_just_begun_but_not_one_that_is_almost_read() -> None:
    schedule = Schedule(3)
    long = joined(schedule, 10 * PIECE_ALONE)
    assert advance(schedule) == Step(0, 1, PIECE_ALONE)
    short = joined(schedule, 20)
    assert advance(schedule) == Step(1, 1, 20)
    schedule.leave(short)
    while long.left > PIECE_ALONE:
        advance(schedule)
    joined(schedule, 2 * PIECE_ALONE)
    assert advance(schedule) == Step(0, 1, PIECE_ALONE)


def test_a_slower_model_reads_shorter_pieces_and_a_faster_one_longer() -> None:
    for token_s, piece in ((0.02, 20), (0.0002, 128)):
        schedule = Schedule(2)
        joined(schedule, 5000)
        steps = [advance(schedule, token_s) for _ in range(9)]
        assert steps[-1] == Step(0, 1, piece)


def test_a_prompt_that_is_known_but_for_its_last_token_generates_at_once() -> None:
    schedule = Schedule(2)
    joined(schedule, 50, cached=49)
    assert advance(schedule) == Step(0, 1, 1)


def test_those_that_generate_have_the_first_rows_whoever_comes_and_goes() -> None:
    seeded, schedule, alive = random.Random(3), Schedule(5), list[TokenSequence]()
    content: list[TokenSequence | None] = [None] * 5  # as the cache would have it
    for _ in range(3000):
        if schedule.free and seeded.random() < 0.3:
            alive.append(joined(schedule, seeded.randrange(1, 200)))
            content[alive[-1].row] = alive[-1]
        moves = []
        if alive and seeded.random() < 0.2:
            gone = alive.pop(seeded.randrange(len(alive)))
            moves.append(schedule.leave(gone))
        while move := schedule.settle():
            moves.append(move)
        for move in filter(None, moves):
            sequence, other = content[move.source], content[move.target]
            assert sequence is not None
            assert move.tokens == sequence.cached
            content[move.source], content[move.target] = other if move.back else None, sequence
        assert all(content[running.row] is running for running in alive if running.cached)
        generating = [running.row for running in alive if not running.is_reading]
        assert sorted(generating) == list(range(len(generating)))
        step = advance(schedule)
        assert (step is None) == (not alive)
        for sequence in alive:
            content[sequence.row] = sequence
