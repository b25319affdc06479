"""The stores of readings, events and totals, and the MQTT client."""
