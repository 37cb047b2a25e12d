"""Refers to processes by file descriptors (Linux 5.3). A pid can be reused for another process, but such a descriptor
cannot.

Python has these two calls only if it was built with recent kernel headers, and conda-forge's builds are not.
"""

from __future__ import annotations

import ctypes
import os

# System calls that were added since Linux 5.1 have the same numbers on x86-64 and Arm.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434

_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process ends. Raises OSError, like `os.pidfd_open`."""
    return _syscall("pidfd_open", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, signum: int) -> None:
    """Sends a signal to the process. Raises ProcessLookupError if it has ended, like `signal.pidfd_send_signal`."""
    _syscall("pidfd_send_signal", _SYS_PIDFD_SEND_SIGNAL, descriptor, signum, 0, 0)


def _syscall(name: str, *arguments: int) -> int:
    result: int = _libc.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return result
