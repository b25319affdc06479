"""Publishes the text classifier or the detector that a job has fine-tuned. It runs in the trainer."""
