"""Prepares the models of pipelines for a push, and the jobs of the recipe ``detector``."""
