"""Pure machines of streams, which turn a model's answers about frames and readings into events."""
