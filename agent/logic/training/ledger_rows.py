"""The rows of privacy ledgers that restorations and recoveries must know, also in a program that keeps no ledgers."""

from typing import Final

ACCOUNT_KEY = "privacy_account "
"""Start of the key of each ``meta`` row with an ``Account``; the data set, a blank and the account's name follow."""
LOSS_KEY = "privacy_loss"
"""The ``meta`` row that gets a new value whenever the database may have lost rows."""
FORMER_KEY = "privacy_former"
"""The row with the identity whose ledgers a recovered site has taken over, until its first start has noted that."""
RECOVERED: Final = "(recovered from witnesses)"
CORRECTION: Final = "(operator's correction)"
"""The names of the accounts that stand for charges which a ledger had lost."""
NOTE_PART: Final = "budgets"
"""The part of the site's sealed note with the totals of its ledgers."""
UNREAD_NOTE_KEY = "privacy_unread_note "
"""Start of the key of each ``meta`` row with such a part that the program could not read; its hash follows."""
