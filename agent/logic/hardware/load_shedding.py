"""Gives up work step by step when the machine gets too hot or draws too much power, and takes it back later.

First this site takes no more requests from other sites, then it does not train, and last it refuses all requests.
Limits are those of the hardware profile (``[thermal]``) and the setting ``hardware.power_budget_w``.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from agent.foundation.frozen_struct import Struct
from agent.logic.hardware.machine_type_profiles import ThermalSection

TRAINING: Final = 2
"""From this step on the site does not train."""
ALL: Final = 3
"""At this step it takes no requests at all."""
SHED: Final = (
    "",
    "takes no requests from other sites",
    "takes no requests from other sites and does not train",
    "takes no requests and does not train",
)
"""What the site does at each step."""

BUDGET_SHARES: Final = (0.9, 0.95, 1.0)
"""Parts of the power budget at which the steps begin."""
BUDGET_HYSTERESIS: Final = 0.1
POWER_REST_S: Final = 60.0
"""Wait before each step back. Giving up work lowers the draw at once, so without it the steps would oscillate."""
UNKNOWN_S: Final = 30.0
"""After so long without a reading the sensor counts as gone, and limits nothing; a single reading may fail."""


class _Wording(NamedTuple):
    present: str
    past: str
    unit: str


_HEAT: Final = _Wording("the machine is too hot", "the machine was too hot", "°C")
_RELATIVE_HEAT: Final = _Wording(
    "the machine reaches its own limit", "the machine came near its own limit", "°C from it"
)
_POWER: Final = _Wording("the machine draws too much power", "the machine drew too much power", "W")


class StepLimits:
    """Finds the step for one measured quantity. A step ends only well below the limit at which it began."""

    def __init__(self, limits: tuple[float, float, float], hysteresis: float, rest_s: float = 0.0) -> None:
        """``rest_s``: how long a quantity has to stay low before each step back; 0: go back at once."""
        self.limits, self._hysteresis, self._rest_s = limits, hysteresis, rest_s
        self.step = 0
        self._low_since: float | None = None
        self._known_at = float("-inf")

    def measured(self, value: float | None, now: float) -> None:
        """Take a reading; None: it could not be read."""
        if value is None:
            if now - self._known_at > UNKNOWN_S:
                self.step = 0
            return
        self._known_at = now
        begun = sum(value >= limit for limit in self.limits)
        lasting = sum(value > limit - self._hysteresis for limit in self.limits)
        if lasting >= self.step:
            self.step, self._low_since = max(self.step, begun), None
        elif not self._rest_s:
            self.step = lasting
        elif self._low_since is None:
            self._low_since = now
        elif now - self._low_since >= self._rest_s:
            self.step, self._low_since = self.step - 1, now

    def reason(self, value: float | None, words: _Wording) -> str:
        """Why the present step holds; below its limit, what ends it."""
        limit, unit = self.limits[self.step - 1], words.unit
        if value is None or value >= limit:
            reading = "" if value is None else f": {value:.0f} {unit}"
            return f"{words.present}{reading} (the limit is {limit:.0f} {unit})"
        low = f"{limit - self._hysteresis:.0f} {unit}"
        end = f"stay at {low} or less for {self._rest_s:.0f} s" if self._rest_s else f"fall to {low}"
        return f"{words.past}: {value:.0f} {unit} now (it reached {limit:.0f} {unit} and has to {end})"


class Throttling(Struct):
    """How much work the site gives up now."""

    step: int = 0
    """0: none."""
    reason: str = ""
    """For people; empty if it gives up none."""


class Throttle:
    """Combines the limits of temperature and power: the higher step counts."""

    def __init__(self, thermal: ThermalSection | None, budget_w: float) -> None:
        """``budget_w``: watts that the machine may draw; 0 = any."""
        self._heat = self._power = None
        self._heat_words = _RELATIVE_HEAT if thermal and thermal.is_relative else _HEAT
        if thermal is not None:
            limits = (thermal.warn_c, thermal.throttle_c, thermal.stop_c)
            self._heat = StepLimits(limits, thermal.hysteresis_c)
        if budget_w:
            first, second, third = (share * budget_w for share in BUDGET_SHARES)
            self._power = StepLimits((first, second, third), BUDGET_HYSTERESIS * budget_w, POWER_REST_S)
        self.now = Throttling()

    @property
    def is_limited(self) -> bool:
        """Whether there is any limit."""
        return self._heat is not None or self._power is not None

    def measured(self, temperature_c: float | None, power_w: float | None, now: float) -> bool:
        """Take readings; returns whether the step has changed."""
        found = Throttling()
        for limits, value, words in ((self._heat, temperature_c, self._heat_words), (self._power, power_w, _POWER)):
            if limits is None:
                continue
            limits.measured(value, now)
            if limits.step > found.step:
                found = Throttling(limits.step, limits.reason(value, words))
        has_changed = found.step != self.now.step
        self.now = found
        return has_changed


class GpuHeat:
    """Finds the step of each of several GPUs. Models leave a hot one, so the site need not give up their requests."""

    def __init__(self, thermal: ThermalSection, gpus: Collection[str], training: Collection[str]) -> None:
        """``training``: the GPUs that train, which cannot move."""
        limits = (thermal.warn_c, thermal.throttle_c, thermal.stop_c)
        self._steps = {gpu: StepLimits(limits, thermal.hysteresis_c) for gpu in gpus}
        self._training, self._training_c = training, thermal.throttle_c

    def measured(self, celsius: Mapping[str, float | None], now: float) -> float | None:
        """Take readings; return the temperature that counts for the whole site, or None if a GPU has none."""
        for gpu, limits in self._steps.items():
            limits.measured(celsius.get(gpu), now)
        known = [value for value in celsius.values() if value is not None]
        if len(known) < len(self._steps):
            return None
        return min(known) if self.at_step(TRAINING).isdisjoint(self._training) else max(min(known), self._training_c)

    def at_step(self, step: int) -> frozenset[str]:
        """Return the GPUs that have reached a step."""
        return frozenset(gpu for gpu, limits in self._steps.items() if limits.step >= step)
