"""Lets other libraries write to the standard output of a command."""

from typing import TextIO, cast

from django.core.management.base import OutputWrapper


def as_file(output: OutputWrapper) -> TextIO:
    """Returns a command's output as a text file, which it imitates without inheriting from one."""
    return cast("TextIO", output)
