"""Each module here is a subcommand of `manage.py cluster`. For example, `rotate_token` is the subcommand
`rotate-token`.

The module's docstring is the help text, and the optional `add_arguments(parser)` declares the arguments. `run(console,
**arguments)` does the work, and raises CommandError or a StoreError if it fails.
"""

from argparse import ArgumentTypeError


def node_number(text: str) -> int:
    """Parses an argument such as `n2` or `2`."""
    digits = text.removeprefix("n")
    if not digits.isdecimal():
        raise ArgumentTypeError(f"{text!r} is not a node: nodes are called n1, n2 and so on")
    return int(digits)
