"""The process that sends one message, and the forms that receivers expect."""
