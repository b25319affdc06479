"""Pure decisions about budgets, secure aggregation and statistics."""
