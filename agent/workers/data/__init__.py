"""Reads a site's data set into a table of tensors, whatever program saved it.

Theory of operation. A reader for each format collects the cells of a file (``column_buffer``). What the cells of a
column mean, numbers, dates or text, is decided afterwards and in one place (``column_type_inference``), from all cells
of the column. Equal data therefore give equal tensors from every format. Where the cells allow two meanings, the column
is an error that names a line, raised when the job uses the column.

Python's csv module reads delimited text. DuckDB (69 MB installed), Polars (176 MB) and PyArrow (170 MB) were tried on
one table in 74 forms that people and programs give it. They took a title for column names, and returned numbers with
thousands separators and most local dates as text. Parquet is read by arro3 (23 MB), the Python bindings of Apache's
implementation in Rust.
"""
