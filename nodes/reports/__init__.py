"""A node reports its status and the traces of transactions to people. No decision depends on these reports."""
