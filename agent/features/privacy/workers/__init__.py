"""Clipping, noise and masks in the trainer, the gate and the aggregation process."""
