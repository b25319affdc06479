"""How often the alerts about quality, shares of answers and drift are false, and how soon the true ones come.

Run: make bench-quality

A seeded simulation of counts, on which Atoll's own tests run each day, or each hour for drift. It runs no model.
In each situation 8 sites run for a year without a fault (20 for drift), and 20 others get one after 60 to 66 days.
Times count from the fault, and labels that come late add their delay. A fault is waited for 30 days, or 48 hours for
drift. There are no seasons and no holidays.

**Traffic.** A weekday has 2,000 requests, and a day of the weekend 800. Nights have a fifth of the requests. At night
and at weekends the first class is half again as frequent, and mistakes are a third more frequent or larger. Shares and
mistakes also vary by 10 % from day to day. The rare class has 2 % of the requests on a weekday, and a recall of 80 %.
The errors of numbers follow Student's t with three degrees of freedom.

**Drift.** The hourly mean confidence swings by 0.02 either way in a day, is 0.02 lower at weekends, and has a noise of
0.01. Each version has a level of its own, with a standard deviation of 0.04. The fault lowers it by 0.2.
"""

from itertools import pairwise
from statistics import fmean

import harness  # noqa: F401 - makes the tests' helpers importable
import numpy as np
from report import publish, row

from agent.features.learning.logic.drift import WINDOW_S, Drift
from agent.features.learning.logic.metrics import added
from agent.features.learning.logic.quality_alerts import falls, moves
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.quality_watch import SHARE_DAYS

SITES, YEARS, YEAR, FAULT_DAY, PATIENCE = 20, 8, 365, 60, 30
RARE, TEN = ([0.02, 0.98], [0.2, 0.005]), ([0.1] * 10, [0.15] * 10)
"""The share of each class, and how often it is missed."""


def parts_of(day, labelled, rng):
    """Yield the requests of the daytime and of the night, the factor of the first class, and that of mistakes."""
    is_weekend, (mix, hardness) = day % 7 >= 5, rng.lognormal(0, 0.1, 2)
    for is_night, share in enumerate((0.8, 0.2)):
        odd = is_night + is_weekend
        yield rng.poisson((800 if is_weekend else 2000) * share * labelled), mix * 1.5**odd, hardness * 1.33**odd


def classes(model, labelled=1.0):
    def one_day(day, fault, rng):
        parts = []
        for requests, mix, hardness in parts_of(day, labelled, rng):
            shares, missed = np.array(model[0]), np.array(model[1]) * hardness
            shares[0] *= mix
            labels = rng.multinomial(requests, shares / shares.sum())
            hits = rng.binomial(labels, (1 - missed) * (fault or 1))
            for kind, counts in (("labels", labels), ("hits", hits), ("answers", hits + np.roll(labels - hits, 1))):
                parts.append({kind: int(counts.sum())} | {f"{kind}:{at}": int(n) for at, n in enumerate(counts)})
            parts.append({"all": requests})
        return added(parts)

    return one_day


def numbers(day, fault, rng):
    errors = np.concatenate([abs(rng.standard_t(3, count)) * size for count, _, size in parts_of(day, 0.1, rng)])
    keys = {"labels": 0, "error": 1, "squared": 2, "fourth": 4}
    return {key: float(((errors * (fault or 1)) ** power).sum()) for key, power in keys.items()}


def alerts(metric, one_day, seed, fault=None):
    """Yield whether there is an alert after each day: of a year, or from the fault on. No metric: the shares."""
    rng, days, raised, begin = np.random.default_rng(seed), {}, set(), FAULT_DAY + seed % 7 if fault else 0
    for day in range(begin + PATIENCE if fault else YEAR):
        days[day * DAY_S] = one_day(day + seed, fault if day >= begin else None, rng)
        if day >= begin:
            found = falls(metric, days, raised) if metric else moves(dict([*days.items()][-SHARE_DAYS:]), raised)
            raised = {alert["name"] for alert in found}
            yield bool(raised)


def drift_alerts(version_days, seed, fault=None):
    """The same for each hour."""
    rng, drift = np.random.default_rng(seed), Drift()
    begin, offset = FAULT_DAY * 24 + int(rng.integers(168)) if fault else 0, int(rng.integers(168))
    hours = np.arange(begin + 48 if fault else YEAR * 24)
    versions, clock = hours // (24 * version_days), hours + offset
    means = 0.8 + 0.02 * np.sin(clock * np.pi / 12) - 0.02 * (clock % 168 >= 120) + rng.normal(0, 0.01, len(hours))
    means += rng.normal(0, 0.04, YEAR)[versions] - (fault or 0) * (hours >= begin)
    for hour, mean in enumerate(means.tolist()):
        drift.serves(str(versions[hour]))
        drift.observe(mean, hour * WINDOW_S, 100)
        drift.advance((hour + 1) * WINDOW_S)
        if hour >= begin:
            yield bool(drift.since_s)


def measured(title, faults, run, *situation):
    years = YEARS if run is alerts else SITES
    false = [sum(now > before for before, now in pairwise(run(*situation, seed))) for seed in range(years)]
    rows = [row(f"{title}: false alerts a site and year", fmean(false), "", 1)]
    for name, fault in faults.items():
        runs = (enumerate(run(*situation, SITES + seed, fault), start=1) for seed in range(SITES))
        times = [time for steps in runs if (time := next((at for at, is_raised in steps if is_raised), None))]
        what = f"{title}: {name}, found at {len(times)} of {SITES} sites after"
        rows.append(row(what, times or None, "days" if run is alerts else "h"))
    return rows


def main() -> None:
    rare, metric = {"its recall falls to 0": [0, 1], "its recall halves": [0.5, 1]}, "balanced_accuracy"
    ten = {"one recall halves": [0.5] + [1] * 9, "all recalls fall by 15 %": 0.85}
    errors = {"errors double": 2, "errors grow by half": 1.5}
    quality = [
        *measured("rare class, all labelled", rare, alerts, metric, classes(RARE)),
        *measured("rare class, 5 % labelled", rare, alerts, metric, classes(RARE, 0.05)),
        *measured("ten classes, 10 % labelled", ten, alerts, metric, classes(TEN, 0.1)),
        *measured("mae, 10 % labelled", errors, alerts, "mae", numbers),
        *measured("rmse, 10 % labelled", errors, alerts, "rmse", numbers),
    ]
    flagged = {"its recall falls to 0": [0, 1], "5 % of the others are taken for it": [1, 0.95]}
    shares = measured("rare class", flagged, alerts, "", classes(RARE))
    shares += measured("ten classes", {"one is taken for another": [0] + [1] * 9}, alerts, "", classes(TEN))
    drift = []
    for title, days in (("one version", YEAR), ("a version every six days", 6), ("a version every day", 1)):
        drift += measured(title, {"confidence falls": 0.2}, drift_alerts, days)
    publish("quality", {"Metric and recall": quality, "Shares of answers": shares, "Drift": drift})


if __name__ == "__main__":
    main()
