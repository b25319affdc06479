"""Which labels look like slips of the hand."""

from agent.features.learning.logic.label_outliers import find_mistyped

USUAL = [100.0 + number % 7 for number in range(50)]


def test_a_number_is_doubted_only_if_it_is_far_from_every_answer():
    labels = [*USUAL, 10_300.0]
    assert find_mistyped(labels, [(100.0, 101.0)] * 51) == {50}
    assert find_mistyped(labels, [(100.0, 101.0)] * 50 + [(100.0, 10_299.0)]) == set()


def test_many_wild_errors_are_a_fault_of_the_model():
    assert find_mistyped([*USUAL, *[10_300.0] * 4], [(100.0,)] * 54) == set()


def test_rare_numbers_among_exact_zeros_are_not_doubted():
    assert find_mistyped([0.0] * 50 + [250.0], [(0.0,)] * 51) == set()


def test_a_class_is_doubted_only_if_nothing_else_names_it():
    labels = ["ok"] * 50 + ["fruad", "stolen", "lost", "lost"]
    assert find_mistyped(labels, [("ok",)] * 53 + [("stolen",)]) == {50}
