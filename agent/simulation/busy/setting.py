"""What a run simulates: the job, its sites and their links."""

from dataclasses import dataclass, field
from typing import Literal

from agent.logic.federation.planning.round_estimate import SHARE_OF_BITS, VALUE_BYTES
from agent.simulation.busy.machine_speeds import MachineSpeeds


@dataclass(frozen=True, slots=True)
class Setting:
    """The defaults are a model of a billion parameters with all means against slow links."""

    sites: int = 20
    parameters: float = 1e9
    link_bytes_per_s: float = 125e6
    round_trip_s: float = 0.05
    round_seconds: float = 300.0
    rounds: int = 10
    """Rounds that are measured."""
    lost_share: float = 0.02
    """Of the sites, in each ``round_seconds``."""
    away_s: tuple[float, float] = (120.0, 600.0)
    """Least and greatest time until a lost site comes back, or a new one takes its place."""
    bits: Literal[32, 8, 4] = 4
    """``update_bits`` and ``result_bits``."""
    ranges: int = 20
    overlap: float = 0.2
    speeds: MachineSpeeds = field(default_factory=MachineSpeeds)

    @property
    def model_bytes(self) -> float:
        """The size of the parameters in float32."""
        return VALUE_BYTES * self.parameters

    @property
    def update_bytes(self) -> float:
        """The size of a whole update, or of a whole small result."""
        return SHARE_OF_BITS[self.bits] * self.model_bytes

    def scaled_s(self, seconds: float) -> float:
        """Return how long the work takes that takes ``seconds`` for a billion parameters."""
        return seconds * self.parameters / 1e9
