"""The sections of ``atoll.toml`` by topic. Docstrings of their classes and fields are the texts for operators."""
