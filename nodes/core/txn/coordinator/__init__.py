"""A coordinator group decides transactions and keeps their outcomes. Start with state_machine.py."""
