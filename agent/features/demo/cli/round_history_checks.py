"""Checks of what the sites' databases say about a job's rounds."""

from collections.abc import Sequence

from agent.cli.shared.demo_cluster import DemoFailed
from agent.wire.answers.jobs import RoundRow


def counted_names(done: RoundRow) -> set[str]:
    """Names of the sites whose updates a round counted."""
    return {update.name for update in done.counted}


def check_history(rounds: Sequence[RoundRow]) -> None:
    """Rounds follow without gap or repeat, epochs never fall, and no update is counted twice.

    Raises:
        DemoFailed: naming the first round where that is not so.
    """
    seen: dict[str, int] = {}
    epoch = 0
    for number, done in enumerate(rounds, start=1):
        if done.round != number:
            raise DemoFailed(f"round {number} is missing; the database has {done.round} instead")
        if done.epoch < epoch:
            raise DemoFailed(f"round {number} was committed in epoch {done.epoch} after {epoch}")
        epoch = done.epoch
        sites = [update.site for update in done.counted]
        if len(set(sites)) != len(sites):
            raise DemoFailed(f"round {number} counts a site twice")
        for update in done.counted:
            if (first := seen.setdefault(update.update_, number)) != number:
                raise DemoFailed(f"an update of round {first} is counted again in round {number}")


def check_masked(rounds: Sequence[RoundRow]) -> None:
    """Check that the metrics have come out of secure sums.

    Raises:
        DemoFailed: naming a round that has those of a site, or none.
    """
    for done in rounds:
        if any("accuracy" in update for update in done.counted):
            raise DemoFailed(f"round {done.round} shows the accuracy of a single site")
    if rounds and "accuracy" not in rounds[0].metrics:
        raise DemoFailed("round 1 has no accuracy")


def compare(one: Sequence[RoundRow], two: Sequence[RoundRow]) -> None:
    """Two databases hold the same rounds.

    Raises:
        DemoFailed: naming the first difference.
    """
    for mine, theirs in zip(one, two, strict=True):
        for key in ("round", "epoch", "parameters", "contributions"):
            if getattr(mine, key) != getattr(theirs, key):
                raise DemoFailed(f"round {mine.round}: the databases differ in {key}")
        updates = [{c.update_ for c in done.counted} for done in (mine, theirs)]
        if updates[0] != updates[1]:
            raise DemoFailed(f"round {mine.round}: the databases differ in the updates counted")
