"""The places of tensors in a stored file of any format, and the layout that another site sends."""

import os
import tempfile
from contextlib import suppress

from agent.drivers.model_files.tensor_places import tensor_places
from agent.foundation.errors import Malformed
from agent.logic.distribution.base_offer import build_offer, encode_offer, parse_offer
from agent.logic.distribution.tensor_layout import TensorPlace, build_layout, encode_layout, parse_layout
from agent.logic.distribution.tensor_matching import TensorMatches
from tests.fuzz.mutations import mutate_in_place
from tests.unit.tensor_files import FORMATS, weights

REFUSALS = ()
mutate = mutate_in_place
BASE = bytes(32)


def seeds():
    for write in FORMATS:
        content, graph = write({"a": weights(1, 8), "b": weights(2, 8, "float16")})
        yield graph or content
    yield encode_layout(build_layout([TensorPlace("a", 0, 8, 4), TensorPlace("b", 8, 8, 2)], 16, lambda *_: b""))


def run(data, folder):
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(data)
        descriptor = file.fileno()
        places = tensor_places(descriptor, descriptor)  # it may be its own graph
        layout = build_layout(places, len(data), lambda start, length: os.pread(descriptor, length, start))
    assert parse_layout(encode_layout(layout), len(data)) == layout
    with suppress(Malformed):
        layout = parse_layout(data, len(data))
    matches = TensorMatches(layout, len(data))
    matches.add(BASE, layout[1:])
    offer = encode_offer(build_offer(matches.spans_by_base()))
    return matches.best_spans({BASE}), parse_offer(offer)
