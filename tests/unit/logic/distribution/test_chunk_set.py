from random import Random

from agent.logic.distribution.chunk_set import ChunkSet


def test_it_behaves_like_a_set():
    rng, ours, plain = Random(1), ChunkSet(21), set()
    for _ in range(200):
        verb, index = rng.choice(("add", "discard")), rng.randrange(21)
        getattr(ours, verb)(index)
        getattr(plain, verb)(index)
        assert (list(ours), len(ours)) == (sorted(plain), len(plain))
        assert {index for index in range(-9, 40) if index in ours} == plain


def test_a_copy_is_independent():
    first = ChunkSet(10, [0, 9])
    second = ChunkSet(10, first)
    second.add(3)
    assert (first.bitmap, second.bitmap, len(second)) == (b"\x01\x02", b"\x09\x02", 3)
