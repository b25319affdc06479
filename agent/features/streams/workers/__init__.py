"""The stream worker and its processes: from sources through a model to sinks."""
