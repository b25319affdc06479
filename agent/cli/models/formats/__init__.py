"""The formats that ``atoll model push`` recognizes, one in each module. ``registry`` lists them."""
