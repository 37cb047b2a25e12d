"""Says how the objects that a move makes at the source are named."""

NAME_PREFIX = "txstore_move_"
NAME_PATTERN = f"^{NAME_PREFIX}{'[0-9a-f]' * 8}$"  # matches the name of any move's schema, publication and slot
