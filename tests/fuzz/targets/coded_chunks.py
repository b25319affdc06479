"""A coded chunk from a sender, and the offer of bases from a receiver; the first byte says which."""

from agent.foundation.errors import Malformed
from agent.logic.distribution.base_offer import build_offer, encode_offer, parse_offer
from agent.logic.distribution.chunk_coding import ChunkDecoder, ChunkEncoder
from agent.logic.distribution.tensor_layout import Tensor
from agent.logic.distribution.tensor_matching import Span
from tests.fuzz.mutations import mutate_in_place
from tests.unit.tensor_files import weights

REFUSALS = (Malformed,)
mutate = mutate_in_place
OLD = weights(1, 500).tobytes()
NEW = OLD[:400] + b"changed" + OLD[407:1200] + bytes(700) + weights(2, 25).tobytes()
LAYOUT = tuple(Tensor(start, 399, width, b"", b"") for start, width in ((0, 4), (401, 2), (1200, 8)))
SPANS = [Span(0, 1200, bytes(32), 0)]


def read_base(_number, start, length):
    return OLD[start : start + length]


def seeds():
    yield b"c" + ChunkEncoder(LAYOUT, {0: SPANS}, read_base).encode(0, NEW)
    yield b"o" + encode_offer(build_offer({bytes(32): SPANS}))


def run(data, _folder):
    if data[:1] != b"o":
        assert len(ChunkDecoder(read_base).decode(data[1:], len(NEW))) == len(NEW)
        return
    offer = parse_offer(data[1:])
    spans = {number: offer.spans_of(number) for number in range(len(offer.bases))}
    payload = ChunkEncoder(LAYOUT, spans, read_base).encode(0, NEW)
    try:
        decoded = ChunkDecoder(read_base).decode(payload, len(NEW))
    except REFUSALS as error:
        raise AssertionError("the encoder's own chunk is refused") from error
    assert decoded == NEW
