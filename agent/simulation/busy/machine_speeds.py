"""How long the work of a round takes at a simulated site."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MachineSpeeds:
    """Seconds for a billion parameters."""

    load_s: float = 3.0
    """The trainer takes a round's parameters, and adds its early steps to them. It does not train meanwhile."""
    write_s: float = 6.0
    """The trainer writes its update. It does not train meanwhile."""
    gate_s: float = 2.0
    """The update is checked, cut and stored."""
    mean_s: float = 1.0
    """One update is added to a mean."""
    result_s: float = 2.0
    """A mean is quantized and stored."""
    apply_s: float = 12.0
    """The outer optimizer makes the parameters and its state, and both are stored."""
