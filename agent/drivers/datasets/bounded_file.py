"""A file for the reader of Parquet."""

import io


class BoundedFile(io.FileIO):
    """Fails at its end, where arro3 would go on skipping the billions of values that a damaged header claims."""

    def read(self, size: int | None = -1, /) -> bytes:
        """Raise ``OSError`` instead of returning nothing."""
        if not (data := super().read(size)) and size:
            raise OSError("a part of it reaches beyond its end")
        return data
