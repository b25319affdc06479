"""The contract of language models is no test file itself, so pytest must be told to explain its assertions."""

import pytest

pytest.register_assert_rewrite("contract", "contract_clients", "contract_features", "contract_table")
