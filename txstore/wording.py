"""Helps to word the messages for users."""


def counted(count: int, noun: str) -> str:
    """Returns the count with its noun, such as "1 row" or "2,000 rows". The noun's plural must end in a plain s."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
