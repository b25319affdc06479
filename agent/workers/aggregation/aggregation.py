"""Worker process that applies a job's aggregation rules to a round's updates.

It is confined and opens no files: it gets descriptors of the updates and of the result file.
"""

import os
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from importlib import import_module
from pkgutil import iter_modules
from typing import Final

import numpy as np

from agent.drivers.processes.blocking_channel import BlockingChannel
from agent.drivers.system.feature_registry import load_part
from agent.drivers.system.training_extensions import load_recipes
from agent.foundation.errors import UsageError
from agent.logic.training.aggregation_messages import (
    FROM_AGGREGATION,
    TO_AGGREGATION,
    ApplyRanges,
    Averaged,
    BeginMean,
    FinishMean,
    FinishRange,
    Included,
    IncludeRange,
    IncludeUpdate,
    JoinRanges,
)
from agent.logic.training.masking_messages import AddWords, UnmaskSum
from agent.logic.training.parameter_header import CONTROL
from agent.logic.training.recipe_permission import describe_missing_recipe
from agent.logic.training.trainer_messages import ForkRequest, TrainerReady
from agent.logic.training.update_ranges import cut, has_ranged_updates, parts_of
from agent.wire.catalog_documents import RANGES_MAX, Job
from agent.workers.aggregation import rules
from agent.workers.aggregation.applied_change import AppliedChange
from agent.workers.aggregation.blockwise import BlockHandler, Place, blocks, make_all, make_range, within
from agent.workers.aggregation.float_mode import require_ieee_arithmetic
from agent.workers.aggregation.joined_ranges import JoinedRanges
from agent.workers.aggregation.outer_optimizer import OuterOptimizer, state_outline
from agent.workers.aggregation.parameter_files import (
    Floats,
    Parameters,
    Stored,
    create,
    head_of,
    mapped,
    max_magnitude,
    parse,
    read,
    with_controls,
)
from agent.workers.aggregation.quantized_ranges import RangeLayout, is_quantized_range
from agent.workers.aggregation.quantized_updates import UpdateLayout, is_quantized
from agent.workers.aggregation.rule import Rule
from agent.workers.aggregation.training_request_loop import serve_requests
from agent.workers.aggregation.update_protection import UpdateProtection
from agent.workers.aggregation.updates import InvalidUpdates, Updates
from agent.workers.sandbox.sandbox import confine

RULES: Final[Mapping[str, type[Rule]]] = {
    module.name: import_module(f"{rules.__name__}.{module.name}").RULE for module in iter_modules(rules.__path__)
}
"""Every file of ``rules``, by name."""
FinishRound = Callable[[Job, Mapping[str, Floats] | None, Mapping[str, Floats], int], None]
"""Turns the mean of a round into its parameters, in place.

It takes the job, the parameters that the round began with, the mean, and the total weight of the updates.
"""
RECIPES: Final[Mapping[str, FinishRound]] = load_recipes(lambda recipe: recipe.finish_round)
"""Those of features, imported before the process is confined."""
PROTECTION: Final = load_part(UpdateProtection)()
"""Imported before the process is confined."""


class AggregationWorker:
    """Answers the control process's messages one by one."""

    def __init__(self, threads: int = 1) -> None:
        """``threads``: for the arithmetic."""
        self._threads = threads
        self._round: _Round | None = None

    def answer(self, message: object, descriptors: list[int]) -> object:
        """Return the reply to ``message``.

        Raises:
            AtollError: the request failed; an update that was being included is not counted.
        """
        require_ieee_arithmetic()
        try:
            return self._answer(message, descriptors)
        except InvalidUpdates as error:
            return Averaged(0, error.updates, str(error)[:1000])

    def _answer(self, message: object, descriptors: list[int]) -> object:
        match message, descriptors:
            case BeginMean() as begin, base:
                PROTECTION.require(begin.job)
                self._round = _Round(begin, read(base[0]) if base else None, self._threads)
            case IncludeUpdate(samples=samples), [update, *older]:
                self._current().include(update, samples, read(older[0]) if older else None)
            case IncludeRange(), [part]:
                self._current().include_range(part)
            case FinishMean(), [out, *state]:
                return self._take_round().finish(out, state)
            case FinishRange(), [out]:
                return Averaged(self._take_round().finish_range(out))
            case JoinRanges(), [out, *state]:
                return Averaged(self._take_round().join(out, state))
            case ApplyRanges(), [out, *state]:
                return Averaged(self._take_round().apply(out, state))
            case AddWords(), [_, *_]:
                PROTECTION.add_words(descriptors)
            case UnmaskSum() as request, [_, _, _, _]:
                PROTECTION.unmask_sum(request, descriptors)
            case _:
                raise AssertionError(f"{type(message).__name__} with {len(descriptors)} descriptors")
        return Included()

    def _current(self) -> "_Round":
        if self._round is None:
            raise UsageError("no mean was begun")
        return self._round

    def _take_round(self) -> "_Round":
        found, self._round = self._current(), None
        return found


class _Round:
    """Collects a round's updates or ranges, and writes what the job's rules make of them; sizes are in bytes."""

    def __init__(self, begin: BeginMean, base: Stored | None, threads: int) -> None:
        self._job, self._base, self._threads = begin.job, base, threads
        self._number = begin.round
        self._has_controls = begin.job.correction != "none"
        if begin.job.has_small_results and (self._has_controls or begin.job.optional_recipe):
            raise UsageError("result_bits goes neither with control variates nor with trees", mend="remove it")
        like = with_controls(base) if base is not None and self._has_controls else base
        self._updates = Updates(base, like)
        self._chunks = _chunks_of(self._updates.like, begin) if begin.parts else None
        """The chunks that are computed here; None: all."""
        self._ranges: list[memoryview] = []

    def include(self, update: int, samples: int, started_from: Stored | None) -> None:
        content = mapped(update)
        if has_ranged_updates(self._job) and is_quantized_range(content):
            layout = self._update_ranges
            change = layout.read([content], self._chunks or layout.chunks)
            self._updates.include_quantized(change, samples, started_from)
        elif self._job.is_quantized and not has_ranged_updates(self._job) and is_quantized(content):
            self._updates.include_quantized(self._whole_updates.read(content), samples, started_from)
        elif self._chunks is None:
            self._updates.include(parse(content), samples, started_from)
        else:
            self._updates.include_part(content, self._chunks, samples, started_from)

    def include_range(self, part: int) -> None:
        if len(self._ranges) >= RANGES_MAX:
            raise UsageError(f"more than {RANGES_MAX} ranges")
        self._ranges.append(mapped(part))

    def finish(self, out: int, state: list[int]) -> Averaged:
        rule = self._rule()
        size = self._write_change(rule, out) if self._job.has_small_results else self._write(rule, out, state)
        return Averaged(size, outliers=rule.outliers)

    def finish_range(self, out: int) -> int:
        assert self._chunks is not None, "begun with parts"
        if self._job.has_small_results and parts_of(self._job) > 1:
            return self._write_change(self._rule(), out)
        return make_range(self._rule(), self._chunks, out, self._threads)

    def join(self, out: int, state: list[int]) -> int:
        if self._job.has_small_results and parts_of(self._job) > 1:
            self._result_ranges.join(self._ranges, out)
            return os.fstat(out).st_size
        rule = JoinedRanges(self._updates.like, self._job, self._ranges)
        return self._write_change(rule, out) if self._job.has_small_results else self._write(rule, out, state)

    def apply(self, out: int, state: list[int]) -> int:
        if not self._job.has_small_results:
            raise UsageError("a job without result_bits has no result to apply")
        change = self._result_ranges.read(self._ranges, self._result_ranges.chunks)
        return self._write(AppliedChange(self._required_base(), self._job, change), out, state)

    @cached_property
    def _whole_updates(self) -> UpdateLayout:
        return UpdateLayout(self._required_base(), self._job.update_bits)

    @cached_property
    def _update_ranges(self) -> RangeLayout:
        return RangeLayout(self._required_base(), self._job, self._number, is_result=False)

    @cached_property
    def _result_ranges(self) -> RangeLayout:
        return RangeLayout(self._required_base(), self._job, self._number, is_result=True)

    def _required_base(self) -> Stored:
        if self._base is None:
            raise UsageError("a quantized change needs the round's parameters")
        return self._base

    def _rule(self) -> Rule:
        """Return the rule that combines the updates."""
        if not self._updates.weights:
            raise UsageError("a round without updates has no mean")
        return RULES[self._job.rule](self._updates, self._job)

    def _write_change(self, rule: Rule, out: int) -> int:
        """Write the quantized change from the round's parameters to the rule's result, as one range."""
        base, chunks = self._required_base(), self._chunks or self._result_ranges.chunks
        result = self._result_ranges.create(out, [chunks])

        def take(at: slice, block: Floats) -> None:
            if max_magnitude(block) == np.inf:
                raise rule.updates.not_finite(at)
            block -= base.values[at]
            for piece in result.pieces(at):
                result.write(piece, block[piece.start - at.start :][: piece.size])

        make_all(rule, blocks(base, chunks), self._threads, take=take)
        return os.fstat(out).st_size

    def _write(self, rule: Rule, out: int, state: list[int]) -> int:
        """Apply the outer optimizer; write the parameters, and the state for the next round if the job has one."""
        base, wanted, outer = self._base, blocks(self._updates.like), _outer_optimizer(self._job)
        made = create(self._updates.like if base is None else base, out)
        place: Place | None = within(made.values)
        take: BlockHandler | None = None
        if outer is not None or self._has_controls:
            assert base is not None, "a step starts from the round's parameters"
            prefixes = [] if outer is None else [*outer.first_state(self._job)]
            prefixes += [CONTROL] if self._has_controls else []
            carried, *before = state
            after = create(state_outline(base, prefixes), carried)
            left = read(before[0]) if before else None
            if outer is not None:
                rule = outer(rule, base, left, after)
            if self._has_controls:  # a block may belong to both files
                place, take = None, partial(_divide, made, after)
        make_all(rule, wanted, self._threads, place=place, take=take)
        if name := self._job.optional_recipe:
            if name not in RECIPES:
                raise UsageError(describe_missing_recipe(name), mend="let a site that has it aggregate the job")
            RECIPES[name](self._job, None if base is None else base.tensors, made.tensors, rule.updates.weight)
        return len(made.content)


def _outer_optimizer(job: Job) -> type[OuterOptimizer] | None:
    if job.outer == "none":
        return None
    found = RULES[job.outer]
    assert issubclass(found, OuterOptimizer), "``Job.outer`` lists only those"
    return found


def _divide(made: Stored, after: Stored, at: slice, block: Floats) -> None:
    """Write a block's parameters to ``made``, and its control variates to the state ``after``."""
    end = made.values.size
    ours = block[: max(0, end - at.start)]
    made.values[at.start : at.start + ours.size] = ours
    if (controls := block[ours.size :]).size:
        # Control variates are at the end of the state, as they are in updates.
        first = after.values.size - 2 * end + at.start + ours.size
        after.values[first : first + controls.size] = controls


def _chunks_of(like: Parameters, begin: BeginMean) -> range:
    head, size = head_of(like)
    parts = cut(len(head) + size, begin.parts)
    if not begin.part < len(parts) == begin.parts:
        raise UsageError(f"part {begin.part} of {begin.parts}", why=f"there are {len(parts)}")
    return parts[begin.part]


def run(channel: BlockingChannel, wanted: ForkRequest) -> None:
    """Confine the process, then serve ``channel`` until it closes; called after the fork.

    The process can read no folder; its files come as descriptors.
    """
    sandbox = confine(read=(), memory_bytes=wanted.memory_bytes or None)
    channel.send(FROM_AGGREGATION.pack(TrainerReady(f"numpy {np.__version__}", sandbox)))
    serve_requests(channel, TO_AGGREGATION, FROM_AGGREGATION, AggregationWorker(wanted.threads).answer)
