"""Proposes which columns a model without ``predict`` takes, and what its output means.

See ``agent.logic.serving.named.model_names``.

Theory of operation. A row's way to the model is the job's ``load``, and its ``evaluate`` up to the first call of the
model. A fresh import of the code runs that on single rows, which must give what the trained code gives the model for a
whole table. While it runs, every operation on the columns is watched. If all are linear, made-up rows give the factors,
and serving needs no code. Otherwise the code itself runs at the serving sites.

Every number in the note comes from a further import, which sees only made-up rows. The note is a proposal: it is
published only as far as the sites confirm its answers (``agent.workers.training.answers``).
"""
