"""The code that a job or a model brings: its files, its wheels, the column types that it may name, and its errors.

The rules by which a table's text becomes values are here too, from ``delimited_layout`` to ``column_values``.

Everything here is pure and shared by training and serving. Running the code belongs in ``agent.workers.bundles``.
"""
