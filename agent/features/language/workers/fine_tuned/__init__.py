"""Publishes the text generator that a job has fine-tuned. It runs in the trainer."""
