from agent.logic.distribution.base_offer import BASES_MAX, SPANS_MAX, build_offer, encode_offer, parse_offer
from agent.logic.distribution.tensor_layout import Tensor
from agent.logic.distribution.tensor_matching import COUNTERPARTS_MAX, Span, TensorMatches
from agent.wire.blob_stream import OFFER_BYTES_MAX
from agent.wire.limits import BLOB_BYTES_MAX


def layout(text, start=0, length=100, gap=10):
    """Each word is a tensor's name and its content, such as ``a1``."""
    return tuple(
        Tensor(start + number * (length + gap), length, 2, word[:1].encode(), word[1:].encode())
        for number, word in enumerate(text.split())
    )


def matches(new, **bases):
    found = TensorMatches(new, new[-1].end + 7)
    for name, base in bases.items():
        found.add(name, base)
    return found


def test_a_file_of_unchanged_layout_is_one_span_with_its_header_and_gaps():
    new = layout("a1 b2 c3", start=50)
    assert matches(new, old=layout("a1 b9 c3", start=50)).spans_by_base() == {"old": [Span(0, 377, "old", 0)]}
    assert matches(new, old=layout("a1 b9 c3", start=8)).spans_by_base() == {"old": [Span(50, 327, "old", 8)]}


def test_equal_content_goes_before_the_name_in_whichever_base_it_is():
    found = matches(layout("a1 b2"), newer=layout("a8 b9"), older=layout("x2 y7"))
    assert found.best_spans({"newer", "older"}) == [Span(0, 100, "newer", 0), Span(110, 107, "older", 0, is_same=True)]
    assert {span.base for span in found.best_spans({"newer"})} == {"newer"}


def test_a_grown_tensor_is_like_its_former_rows():
    assert matches(layout("a1", length=150), old=layout("a2")).best_spans({"old"}) == [Span(0, 100, "old", 0)]


def test_the_position_counts_only_if_no_base_has_the_name():
    new = layout("a1 b2")
    assert list(matches(new, renamed=layout("x8 y9")).spans_by_base()) == ["renamed"]
    assert list(matches(new, other_shard=layout("x8 y9"), shard=layout("a6 b7")).spans_by_base()) == ["shard"]


def test_of_many_versions_the_first_ones_are_offered():
    found = matches(layout("a1"), **{f"v{number}": layout("a2") for number in range(9)})
    assert list(found.spans_by_base()) == [f"v{number}" for number in range(COUNTERPARTS_MAX)]


def test_the_largest_offer_fits_its_limit_and_has_the_longest_spans():
    far = BLOB_BYTES_MAX // 2
    bases = [bytes([number]) * 32 for number in range(BASES_MAX + 2)]
    spans = {base: [Span(far + at, far - at - base[0], base, far) for at in range(150)] for base in bases}
    encoded = encode_offer(build_offer(spans))
    offer = parse_offer(encoded)
    assert len(encoded) <= OFFER_BYTES_MAX
    assert (offer.bases, len(offer.spans)) == (tuple(bases[:BASES_MAX]), SPANS_MAX)
    assert offer.spans_of(1)[:100] == spans[bases[1]][:100]
