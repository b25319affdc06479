"""Prints the waves of a rollout or an upgrade."""

from collections import Counter
from collections.abc import Callable, Sequence

from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_table, print_unanswered, span
from agent.foundation.check_result import CheckResult
from agent.wire.answers.waves import ConditionCheck, WaveProgress, Waves, WaveSite

LATE_SHOWN_MAX = 10
_TROUBLED = ("failed", "alone", "refuses")


def print_progress(
    rollout: WaveProgress, columns: Sequence[str], cells: Callable[[WaveSite], Sequence[object]]
) -> None:
    """Print why this site is where it is, which sites are late, and a row for each site.

    ``columns`` and ``cells`` follow a site's wave, name and presence. Of more than ``ROWS_MAX`` sites, the stages in
    each wave are counted, and only failed and late ones get a row.
    """
    here, late = rollout.here, rollout.late
    told = here.reason or here.waiting
    why = f" - {clean(told)}" if told else ""
    if (left_s := here.patience_left_s) is not None:
        why += f"; slow sites count as late in {span(left_s)}"
    print_checks(rollout.checks)
    print(f"  this site: {here.stage}{why}")
    if late:
        print(f"  late, no longer waited for: {abridged(late, LATE_SHOWN_MAX)}; `atoll status SITE` says why")
    print_unanswered(rollout.unanswered, "  no details from")
    waves = list(enumerate(rollout.waves, start=1))
    sites = [(number, site) for number, wave in waves for site in wave]
    if len(sites) > ROWS_MAX:
        print_table(
            ("wave", "sites", "stages"), [(number, len(wave), _stages(wave)) for number, wave in waves], nothing=""
        )
        print("  --json lists every site")
        names = set(late)
        sites = [(number, site) for number, site in sites if site.stage in _TROUBLED or site.name in names]
        sites.sort(key=lambda entry: (entry[1].stage not in _TROUBLED, entry[1].stage == "refuses"))
        if not sites:
            return
    print_table(
        ("wave", "site", "state", *columns),
        [(at, clean(site.name), site.presence, *cells(site)) for at, site in sites[:ROWS_MAX]],
        nothing="  no site takes part",
    )


def print_checks(checks: Sequence[ConditionCheck]) -> None:
    """Print each condition's result."""
    for check in checks:
        print(f"  {describe_check(check)}")


def describe_check(check: ConditionCheck) -> str:
    """Return a condition's result in words."""
    text = f"{check.condition}: {CheckResult(check.result).text}"
    if sites := check.sites:
        text += f" at {sites} site{'' if sites == 1 else 's'}"
    return f"{text} - {clean(check.why)}" if check.why else text


def print_hold_hint(rollout: Waves, resume: str) -> None:
    """Name the command that lets a rollout pass, if it waits for a measurement."""
    if rollout.is_held:
        print(f"  it waits for what is not measured; `{resume} --unmeasured` lets it pass without")


def print_window_hint(rollout: Waves, command: str) -> None:
    """Name the sites that wait for their maintenance window, and the command that overrides it."""
    if names := [site.name for wave in rollout.waves for site in wave if site.waits_for_window]:
        print(f"  waiting for a maintenance window: {abridged(names, LATE_SHOWN_MAX)}; `{command}` overrides it")


def _stages(wave: Sequence[WaveSite]) -> str:
    counts = Counter("away" if site.presence == "away" else site.stage for site in wave)
    return ", ".join(f"{count} {stage}" for stage, count in counts.most_common())
