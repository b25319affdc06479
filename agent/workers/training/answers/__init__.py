"""The answers of a trained model.

This covers the job's function ``predict``, and the check that sites serve what the job has evaluated.

Theory of operation. ``predict(model, inputs)`` gets a table of raw rows and returns their answers by name. The job's
metrics are computed from these answers. If the function is tensor operations on columns of numbers, it becomes part of
the exported file. Otherwise it runs at the serving sites, and the file answers its calls of the model. For code without
it, ``naming`` proposes what the model's output means.

Before a model is published, a new process that has never trained sends every held-out row, and some generated ones,
along the way of a request (``served_rows``). The trainer compares each answer with its own (``comparison``). A
difference fails a job with ``predict``, and makes a model without ``predict`` lose its names.
"""
