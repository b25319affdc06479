"""Sources and sinks, and the lines and zones that are drawn for them."""
