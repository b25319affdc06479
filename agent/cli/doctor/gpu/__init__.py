"""``atoll doctor --gpu``: serves and trains on this machine's GPU, and compares the answers with the CPU's."""
