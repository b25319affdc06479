"""Requests are batched only if their shapes agree, and only while it pays."""

from agent.logic.serving.batch_selection import (
    FORMS_MAX,
    ROWS_MAX,
    TRY_AGAIN_RUNS,
    BatchSettings,
    BatchSizes,
    groups,
    share,
)
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import FREE, TensorSpec
from agent.logic.serving.request import InferRequest, InputTensor

FP32 = DATATYPES["FP32"]


def spec(name: str, *shape: int) -> TensorSpec:
    return TensorSpec(name, FP32, shape)


def request(*shapes: tuple[int, ...]) -> InferRequest:
    tensors = [InputTensor(spec(f"x{i}", FREE, FREE), shape, None) for i, shape in enumerate(shapes)]
    return InferRequest(tuple(tensors), ())


def learned(costs_us: dict[int, int]) -> BatchSizes:
    """BatchSizes after a run of each number of rows, at so many microseconds a row."""
    sizes = BatchSizes()
    for rows, row_us in costs_us.items():
        sizes.record("f", rows, rows * row_us)
    return sizes


def test_rows_are_those_on_which_all_inputs_agree() -> None:
    assert request((2, 5), (2, 7)).rows == 2
    assert request((2, 5), (3, 5)).rows == 0
    assert request(()).rows == 0
    assert request((2, 5)).form == request((9, 5)).form != request((2, 6)).form


def test_groups_keep_the_order_and_never_mix_forms_or_exceed_the_rows() -> None:
    sizes = BatchSizes()
    for tail in (5, 6):
        form = request((1, tail)).form
        for rows, row_us in ((1, 100), (2, 60), (4, 100)):
            sizes.record(form, rows, rows * row_us)
    waiting = [request(s) for s in ((1, 5), (1, 6), (1, 5), (1, 5), (2, 6), (0, 5), (1, 6), (1, 7))]
    shapes = [(request.form, request.rows) for request in waiting]
    assert groups(shapes, sizes) == [[0, 2], [1, 6], [3], [4], [5], [7]]
    assert groups(shapes, BatchSizes(1)) == [[index] for index in range(len(waiting))]


def test_a_new_model_tries_two_and_climbs_while_rows_become_cheaper() -> None:
    assert BatchSizes().rows_max("f") == 2
    assert learned({1: 100}).rows_max("f") == 2
    assert learned({1: 100, 2: 60}).rows_max("f") == 4
    assert learned({1: 100, 2: 60, 4: 59}).rows_max("f") == 2, "less than 3 % cheaper"
    assert learned({1: 100, 2: 60, 4: 59}).most == 2
    assert learned({1: 100, 2: 110}).rows_max("f") == 1
    cheap = learned({1 << n: 1000 >> n for n in range(7)})
    assert cheap.rows_max("f") == ROWS_MAX


def test_a_batch_does_not_grow_beyond_what_others_may_wait() -> None:
    assert learned({1: 60_000}).rows_max("f") == 1
    assert learned({1: 30_000, 2: 28_000}).rows_max("f") == 2


def test_what_did_not_pay_is_tried_again_later() -> None:
    sizes = learned({1: 100, 2: 150})
    for _ in range(TRY_AGAIN_RUNS - 3):
        sizes.record("f", 1, 100)
    assert sizes.rows_max("f") == 1
    sizes.record("f", 1, 100)
    assert sizes.rows_max("f") == 2


def test_forms_are_bounded_and_a_model_whose_rows_do_not_stand_apart_is_never_joined() -> None:
    sizes = BatchSizes()
    for number in range(FORMS_MAX + 20):
        sizes.record(number, 1, 100)
    assert len(sizes._forms) == FORMS_MAX
    few = BatchSizes(4)
    for rows in (1, 2, 4, 8):
        few.record("f", rows, 100)
    assert (few.most, few.rows_max("f"), few.may_join) == (4, 4, True)
    alone = BatchSizes(1)
    assert not alone.may_join
    alone.record("f", 1, 100)
    assert alone.most == alone.rows_max("f") == 1


def test_runners_share_what_waits() -> None:
    assert share(1, runners=2, rows_max=8) == 1
    assert share(5, runners=2, rows_max=8) == 3
    assert share(50, runners=2, rows_max=8) == 8
    assert share(50, runners=1, rows_max=1) == 1


def test_a_preferred_number_is_taken_where_one_is_reached_and_else_all() -> None:
    company = BatchSettings(preferred=(4, 8))
    assert [company.taken(there, 16) for there in (1, 3, 4, 7, 8, 20)] == [1, 3, 4, 4, 8, 8]
    assert [company.is_enough(there, 16) for there in (3, 4)] == [False, True]
    assert company.taken(20, 6) == 4, "not more than pay"
    assert [BatchSettings().taken(there, 6) for there in (1, 5, 9)] == [1, 5, 6]
    assert [BatchSettings().is_enough(there, 6) for there in (5, 6)] == [False, True]


def test_a_gpu_gets_large_batches_of_long_runs_although_each_new_shape_is_slow_at_first() -> None:
    sizes, seen, rows = BatchSizes(is_on_gpu=True), set(), 1
    for _ in range(20):
        sizes.record("form", rows, 120_000 if rows in seen else 3_000_000)
        seen.add(rows)
        rows = sizes.rows_max("form")
    assert rows == 64
