"""The table of the kinds of catalog documents, and their tables in catalog files. A new kind gets a file here."""
