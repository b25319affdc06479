"""What happens in each step of a year. A seed fixes the plan, but not the timing of the real processes."""

from dataclasses import dataclass, field
from random import Random

FOUNDERS = ("hub", "shop-1", "shop-2", "shop-3", "shop-4", "shop-5")
WITH_DATA = ("shop-1", "shop-2", "shop-3")
"""They train, and have a sensor."""
RELEASED = ("shop-4", "shop-5")
"""They begin with the previous release."""
SPARED = "shop-3"
"""It never restarts, which would hide a leak."""
SPARED_LATER = "hub-2"
"""The same in the second half of the year, for what only hubs do."""
SEASONAL = "shop-5"
"""It is closed for a while, and misses what happens meanwhile."""
JOINS = {"add_second_hub": "hub-2", "enrol_shop": "shop-6", "reopen_shop": SEASONAL}
ROUTINE = ("roll_out", "roll_out_wrong_version", "change_settings", "add_rows", "train_privately", "replace_admin")
FAULTS = ("power_cut", "full_disk", "kill", "cut_link", "kill_worker", "new_address")
LOSSES = ("dead_disk", "damaged_database")
STEPS_MIN = 3
"""With fewer, not every action and fault has its turn."""
ONE_HUB = ("hub", *WITH_DATA)
"""The usual first fleet."""


@dataclass(frozen=True)
class Step:
    """Actions and faults are the names of functions in ``year_actions`` and ``year_faults``."""

    milestones: tuple[str, ...]
    actions: tuple[str, ...]
    delay_s: float
    """From the actions, whose effects take a while, to the faults."""
    faults: dict[str, str]
    """By site; they last together."""
    fault_s: float
    restarted: str
    """The site that shows afterwards that a restart changes nothing."""
    losses: dict[str, str] = field(default_factory=dict)
    """Functions of ``year_losses``, by site. They follow the faults, and each site is recovered before the next."""


def plan(seed: int, steps: int) -> list[Step]:
    assert steps >= STEPS_MIN
    rng = Random(seed)
    milestones = [[] for _ in range(steps)]
    for name in ("add_second_hub", "enrol_shop", "upgrade_shop", "upgrade_shop"):
        milestones[rng.randrange((steps + 1) // 2)].append(name)  # the second half shows what keeps growing
    closes = rng.randrange(steps - 2)
    milestones[closes].append("close_shop")
    milestones[min(closes + rng.randint(2, 5), steps - 1)].append("reopen_shop")

    actions, faults = _pairs(ROUTINE, rng), _pairs(FAULTS, rng)
    targets, planned = set(FOUNDERS) - {SPARED}, []
    for at, due in enumerate(milestones):
        targets |= {JOINS[name] for name in due if name in JOINS}
        targets -= {SEASONAL} if "close_shop" in due else set()
        targets -= {SPARED_LATER} if at >= (steps + 1) // 2 else set()
        # One fault of each step hits a site that has events and charges to lose.
        first = rng.choice(sorted(targets.intersection(WITH_DATA)))
        victims = (first, rng.choice(sorted(targets - {first})))
        hits = dict(zip(victims, next(faults), strict=True))
        delay_s, fault_s = round(rng.uniform(0, 6), 1), round(rng.uniform(2, 15), 1)
        # A version that is pushed right after a good one would end that one's rollout.
        routine = tuple(sorted(next(actions), key=lambda name: name == "roll_out"))
        planned.append(Step(tuple(due), routine, delay_s, hits, fault_s, rng.choice(sorted(targets))))
    return planned


def one_hub_plan(seed: int, steps: int) -> list[Step]:
    """Every fourth step, from the first on, disturbs the models of two shops with sensors.

    The first step destroys the disks of the hub and of a shop, and damages another shop's database. After that, every
    second step brings one such loss at random, and every fourth restores the hub from a backup that is made by hand.
    """
    rng = Random(seed)
    actions, faults, planned = _pairs(ROUTINE, rng), _pairs(FAULTS, rng), []
    targets = sorted(set(ONE_HUB) - {SPARED})
    for at in range(steps):
        losses = {}
        if at == 0:
            losses = dict(rng.sample([("hub", "dead_disk"), *zip(targets[1:], rng.sample(LOSSES, 2), strict=True)], 3))
        elif at % 2:
            losses = {rng.choice(targets): rng.choices(LOSSES, weights=(2, 1))[0]}
        if at % 4:
            spending = ["train_privately"] if losses else []
            routine = tuple(sorted(dict.fromkeys([*next(actions), *spending]), key=lambda name: name == "roll_out"))
            hits = dict(zip(rng.sample(targets, 2), next(faults), strict=True))
            planned.append(Step((), routine, rng.randint(0, 6), hits, rng.randint(2, 15), rng.choice(targets), losses))
        else:
            hits = dict(zip(rng.sample(targets[1:], 2), ("drain", "slow_download"), strict=True))
            milestones = ("restore_hub",) if at else ()
            planned.append(Step(milestones, ("add_rows", "train_privately"), 0, hits, 12, "hub", losses))
    return planned


def _pairs(names, rng):
    """Deal all names in pairs, shuffle, and deal again."""
    while True:
        deck = rng.sample(names, len(names))
        yield from zip(deck[::2], deck[1::2], strict=True)
