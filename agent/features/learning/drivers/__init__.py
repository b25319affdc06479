"""The stores of samples and of erasures, and the file of required cases."""
