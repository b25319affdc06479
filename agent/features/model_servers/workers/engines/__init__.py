"""Runs the engines: ``engine_worker`` is the same for all, and each has one subclass of ``engine.Engine``."""
