"""Compares the columns that the sites of a round have read, before their updates are averaged.

Rule: the first round counts the columns that most sites agree on, and each later round those of the round before. A
site that sends no report, as older versions do, counts unless its last report did not fit.

What differences matter is decided in ``agent.logic.training.column_differences``.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.bundles.column_kinds import IDLE_GPU, ROWS_CHANGED, caveat_warnings, gpu_warning, unused_rows_warning
from agent.logic.bundles.notation import Notation, unite_notations
from agent.logic.training.code_report_filter import MAYBE_FITTED_TO_BATCH
from agent.logic.training.column_differences import Difference, cause_of_failure, difference
from agent.wire.data_report import (
    MISFITS_MAX,
    WARNING_CHARS_MAX,
    WARNINGS_MAX,
    ColumnInfo,
    DataCheck,
    DataReport,
    SiteWarning,
)

CANDIDATES_MAX = 8
"""Only the most frequent lists of columns are compared with all others: each site may have a list of its own."""
STILL_UNFIT = "had other columns than other sites, and has sent no report since"
NOT_COMPARED = "its columns were not compared: it runs an older version, or its trainer ended too early"


class _Reported(Struct):
    columns: int | None
    """Number of its list of columns; None without a report."""
    report: DataReport
    samples: int
    """0 if the site has no update."""
    region: str


class DataComparison:
    """The reports of one round."""

    def __init__(self) -> None:
        self._numbers: dict[tuple[ColumnInfo, ...], int] = {}
        self._lists: list[tuple[ColumnInfo, ...]] = []
        """Each different list of columns once, so that a thousand sites need few comparisons."""
        self._differences: dict[tuple[int, int], Difference | None] = {}
        self._reported: dict[SiteId, _Reported] = {}

    def add(self, place: SiteId, report: DataReport | None, samples: int, region: str = "") -> None:
        """Note the report of a site or region; ``samples``: of its update, 0 if it has withdrawn."""
        columns = None if report is None else self._number(report.columns)
        self._reported[place] = _Reported(columns, report or DataReport(()), samples, region)

    def objections(self, before: DataCheck | None) -> Mapping[SiteId, str]:
        """Why updates may not count, and how the columns differ at sites that have withdrawn.

        ``before``: the outcome of the round before.
        """
        if (usual := self._usual(before)) is None:
            return {}
        misfits = set(before.misfits if before else ())
        found = {
            place: self._objection(reported, usual, was_misfit=place in misfits)
            for place, reported in self._reported.items()
            if reported.columns != usual
        }
        return {place: why for place, why in found.items() if why}

    def outcome(self, before: DataCheck | None, counted: Collection[SiteId]) -> DataCheck | None:
        """What the round that counts these updates passes on; None if no site has ever sent a report."""
        if (usual := self._usual(before)) is None:
            return None
        objections, before = self.objections(before), before or DataCheck(())
        warnings = [
            SiteWarning(place, text[:WARNING_CHARS_MAX], reported.region)
            for place, reported in sorted(self._reported.items(), key=lambda pair: (pair[0] not in objections, pair[0]))
            for text in ([objections[place]] if place in objections else self._warnings(reported, usual))
            if objections.get(place) != STILL_UNFIT
        ]
        regions = [reported.report for reported in self._reported.values() if reported.region]
        warnings += [warning for report in regions for warning in report.warnings]
        renewed = {warning.site for warning in warnings} | {*counted}
        warnings += [warning for warning in before.warnings if warning.site not in renewed]
        misfits = sorted(({*before.misfits, *objections} - {*counted}).union(*(report.misfits for report in regions)))
        on_gpu = {place for place, reported in self._reported.items() if reported.report.gpu == "used"}
        gone = {*counted, *(warning.site for warning in warnings if warning.text.startswith(IDLE_GPU))}
        on_gpu = on_gpu.union({*before.gpu_sites} - gone, *(report.gpu_sites for report in regions))
        return DataCheck(
            self._add_notations(self._lists[usual], before, counted),
            tuple(misfits[:MISFITS_MAX]),
            tuple(warnings[:WARNINGS_MAX]),
            tuple(sorted(on_gpu)[:MISFITS_MAX]),
        )

    def _add_notations(
        self, columns: tuple[ColumnInfo, ...], before: DataCheck, counted: Collection[SiteId]
    ) -> tuple[ColumnInfo, ...]:
        """Give each column the notations of all sites that have trained so far."""
        lists = {reported.report.columns for place, reported in self._reported.items() if place in counted}
        if before.columns:
            lists.add(before.columns)
        by_name = [{column.name: column.notation for column in listed} for listed in lists]
        return tuple(
            replace(column, notation=unite_notations({notations.get(column.name, 0) for notations in by_name}))
            for column in columns
        )

    def _objection(self, one: _Reported, usual: int, *, was_misfit: bool) -> str:
        if one.columns is None:
            return STILL_UNFIT if was_misfit and one.samples else ""
        if not one.samples:
            return cause_of_failure(self._lists[one.columns], self._lists[usual])
        found = self._difference(one.columns, usual)
        return found.text if found is not None and found.is_harmful else ""

    def _warnings(self, one: _Reported, usual: int) -> Iterator[str]:
        if not one.samples:
            return
        if one.columns is None:
            yield NOT_COMPARED
            return
        if (found := self._difference(one.columns, usual)) is not None:
            yield found.text
        if not one.region:  # which tells those of each of its sites
            yield from caveat_warnings(self._lists[one.columns])
        if text := ROWS_CHANGED.get(one.report.rows):
            yield text
        if text := unused_rows_warning(one.report):
            yield text
        if one.report.is_load_dependent:
            yield MAYBE_FITTED_TO_BATCH
        if text := gpu_warning(one.report.gpu):
            yield text

    def _usual(self, before: DataCheck | None) -> int | None:
        if before is not None:
            return self._number(before.columns)
        sites, samples = Counter[int](), Counter[int]()
        for reported in self._reported.values():
            if reported.columns is not None and reported.samples:
                sites[reported.columns] += 1
                samples[reported.columns] += reported.samples

        def support(candidate: int) -> tuple[int, int, int, str]:
            fits = (columns for columns in sites if not self._is_harmful(columns, candidate))
            names = repr(self._lists[candidate]) if len(sites) > 1 else ""
            return sum(sites[columns] for columns in fits), sites[candidate], samples[candidate], names

        return max((columns for columns, _ in sites.most_common(CANDIDATES_MAX)), key=support, default=None)

    def _is_harmful(self, own: int, usual: int) -> bool:
        found = self._difference(own, usual)
        return found is not None and found.is_harmful

    def _difference(self, own: int, usual: int) -> Difference | None:
        if (own, usual) not in self._differences:
            self._differences[own, usual] = difference(self._lists[own], self._lists[usual])
        return self._differences[own, usual]

    def _number(self, columns: tuple[ColumnInfo, ...]) -> int:
        number = self._numbers.get(columns)
        if number is None:
            # Sites that only write their numbers differently have the same columns.
            compared = tuple(replace(column, notation=int(column.notation & Notation.ZONES)) for column in columns)
            number = self._numbers.setdefault(compared, len(self._lists))
            self._numbers[columns] = number
            if number == len(self._lists):
                self._lists.append(compared)
        return number
