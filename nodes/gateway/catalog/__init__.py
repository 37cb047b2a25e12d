"""Gives the gateway its views of the catalog: the committed one, and that of a transaction which changes the schema."""
