"""Writes metrics in the Prometheus text format."""

from collections.abc import Iterator, Mapping

from agent.drivers.telemetry.histogram import Histogram


def metric_family(name: str, kind: str, help_text: str, samples: Mapping[str, object]) -> str:
    """Return one metric; ``samples``: numbers or histograms by their labels, which may be empty."""
    return "".join(metric_parts(name, kind, help_text, samples))


def metric_parts(name: str, kind: str, help_text: str, samples: Mapping[str, object]) -> Iterator[str]:
    """Yield the text of ``metric_family``, one sample at a time."""
    yield f"# HELP {name} {help_text}\n# TYPE {name} {kind}\n"
    for labels, value in samples.items():
        if isinstance(value, Histogram):
            yield "\n".join(value.lines(name, f"{labels}," if labels else "")) + "\n"
        else:
            yield f"{name}{{{labels}}} {value}\n" if labels else f"{name} {value}\n"
