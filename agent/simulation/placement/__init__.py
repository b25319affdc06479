"""A fleet in which every site runs the real placement by demand. ``world`` is the place to begin."""
