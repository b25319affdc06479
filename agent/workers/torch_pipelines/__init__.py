"""Runs transformers' own pipelines with PyTorch, for the models that ``agent.workers.pipelines`` cannot convert."""
