"""Detects this machine's hardware, and reads its sensors and GPUs.

Readers take the root of the file system as an argument, so that recorded trees of real machines test them. Nothing
raises because of strange hardware: what cannot be read is simply not a fact. What follows from the facts is decided in
``agent.logic.hardware``.
"""
