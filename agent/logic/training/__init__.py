"""The control process's side of local training: messages, file names, ranges.

Nothing here needs PyTorch; the trainer is in ``agent.workers.training``.
"""
