"""Writes metrics in the Prometheus text format."""

from collections.abc import Mapping

from agent.drivers.histogram import Histogram


def metric_family(name: str, kind: str, help_text: str, samples: Mapping[str, object]) -> str:
    """Return one metric; ``samples``: numbers or histograms by their labels, which may be empty."""
    lines = [f"# HELP {name} {help_text}", f"# TYPE {name} {kind}"]
    for labels, value in samples.items():
        if isinstance(value, Histogram):
            lines += value.lines(name, f"{labels}," if labels else "")
        else:
            lines.append(f"{name}{{{labels}}} {value}" if labels else f"{name} {value}")
    return "\n".join(lines) + "\n"
