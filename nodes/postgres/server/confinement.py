"""Keeps the embedded PostgreSQL away from the rest of the machine (docs/explanation/security.md).

It runs the code of users, so we assume that someone becomes its superuser, who can load machine code. Landlock limits
its files and signals, and a seccomp filter its sockets. Neither needs a privilege, and all its processes inherit both.

Sources: landlock(7) and seccomp(2).
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import socket
import struct
from contextlib import suppress
from enum import IntEnum, IntFlag
from pathlib import Path
from typing import NamedTuple

# Libraries, locales, time zones and the configuration of OpenSSL. Not all of /usr: applications live there too.
SYSTEM_FILES = (
    "/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/share", "/nix/store", "/etc/ld.so.cache",
    "/etc/localtime", "/etc/ssl/openssl.cnf", "/etc/pki/tls/openssl.cnf", "/etc/crypto-policies", "/dev/urandom",
)  # fmt: skip
# These are relative to the directory in which PostgreSQL is installed.
BUILD_FILES = ("bin", "lib", "lib64", "share", "ssl/openssl.cnf")

_libc = ctypes.CDLL(None, use_errno=True)


class _Access(IntFlag):
    """Landlock's kinds of access to files (LANDLOCK_ACCESS_FS_*), and the sets of them that our rules grant."""

    EXECUTE = 1 << 0
    WRITE_FILE = 1 << 1
    READ_FILE = 1 << 2
    READ_DIR = 1 << 3
    REMOVE_DIR = 1 << 4
    REMOVE_FILE = 1 << 5
    MAKE_DIR = 1 << 7
    MAKE_REG = 1 << 8
    MAKE_SOCK = 1 << 9
    TRUNCATE = 1 << 14

    OF_FILES = EXECUTE | WRITE_FILE | READ_FILE | TRUNCATE  # the others apply only to directories
    RUN = EXECUTE | READ_FILE | READ_DIR
    # It may not make symbolic links, because the node's workers open files in its directory, and would follow them.
    OWN = READ_FILE | READ_DIR | WRITE_FILE | TRUNCATE | REMOVE_DIR | REMOVE_FILE | MAKE_DIR | MAKE_REG | MAKE_SOCK


class _Landlock(IntEnum):
    """The numbers of Landlock's system calls, which are the same on all processors."""

    CREATE_RULESET = 444
    ADD_RULE = 445
    RESTRICT_SELF = 446


_ASK_FOR_VERSION = 1
_RULE_PATH_BENEATH = 1
_ACCESS_BITS = {1: 13, 2: 14, 3: 15}  # the kinds of access that we handle, by Landlock's version; later ones as 3
_SCOPE_SIGNAL = 1 << 1
_FIRST_VERSION_WITH_SCOPES = 6


class _Processor(NamedTuple):
    """Describes a processor to seccomp: its AUDIT_ARCH constant, and the numbers of its system calls."""

    architecture: int
    socket: int
    socketpair: int
    connect: int
    io_uring_setup: int = 425


_PROCESSORS = {"x86_64": _Processor(0xC000003E, 41, 53, 42), "aarch64": _Processor(0xC00000B7, 198, 199, 203)}


class _Bpf(IntEnum):
    """The operations of classic BPF, the language of a seccomp filter."""

    LOAD = 0x20
    IF_EQUAL = 0x15
    IF_AT_LEAST = 0x35
    RETURN = 0x06


class _Offset(IntEnum):
    """The offsets of the fields in `struct seccomp_data`, which describes a system call to the filter."""

    CALL = 0
    ARCHITECTURE = 4
    FIRST_ARGUMENT = 16
    SECOND_ARGUMENT = 24


_ALLOW = 0x7FFF0000  # SECCOMP_RET_ALLOW
_DENY = 0x00050000 | errno.EACCES  # SECCOMP_RET_ERRNO
_FIRST_X32_CALL = 0x40000000  # the x32 ABI has the same calls under other numbers, which would pass the filter
_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2


def missing_features() -> list[str]:
    """Returns those of "Landlock" and "seccomp" that this system does not offer."""
    offered = {"Landlock": _landlock_version() > 0, "seccomp": _has_seccomp()}
    return [name for name, is_offered in offered.items() if not is_offered]


def confine(server: Path, directory: Path) -> None:
    """Restricts this process for good, as far as the system allows. It can then run the program `server`, and write
    only in `directory`. Raises OSError."""
    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    if version := _landlock_version():
        build = server.resolve().parents[1]
        rules = {Path(name): _Access.RUN for name in SYSTEM_FILES}
        rules |= {build / name: _Access.RUN for name in BUILD_FILES}
        rules |= {server: _Access.RUN, Path(os.devnull): _Access.OWN, directory: _Access.OWN}
        _restrict_files(version, rules)
    if _has_seccomp():
        instructions = _socket_filter(_PROCESSORS[platform.machine()])
        code = ctypes.create_string_buffer(b"".join(instructions))
        # This is a `struct sock_fprog`.
        program = struct.pack("HP", len(instructions), ctypes.addressof(code))
        _call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, program, 0, 0)


def _landlock_version() -> int:
    """Returns the kernel's version of Landlock, or 0 if it has none."""
    try:
        return _call("syscall", _Landlock.CREATE_RULESET, 0, 0, _ASK_FOR_VERSION)
    except OSError:
        return 0


def _restrict_files(version: int, rules: dict[Path, _Access]) -> None:
    """Denies this process all access to files but what the `rules` grant beneath each path. With a recent Landlock, it
    also cannot signal any process outside its confinement.
    """
    handled = (1 << _ACCESS_BITS[min(version, max(_ACCESS_BITS))]) - 1
    scopes = _SCOPE_SIGNAL if version >= _FIRST_VERSION_WITH_SCOPES else 0
    # This is a `struct landlock_ruleset_attr`: the handled kinds of access to files and to the network, and the scopes.
    attributes = struct.pack("QQQ", handled, 0, scopes)
    ruleset = _call("syscall", _Landlock.CREATE_RULESET, attributes, len(attributes), 0)
    for path, access in rules.items():
        with suppress(FileNotFoundError, PermissionError):  # each distribution has only some of them
            descriptor = os.open(path, os.O_PATH)
            allowed = access if path.is_dir() else access & _Access.OF_FILES
            rule = struct.pack("=Qi", int(allowed) & handled, descriptor)
            _call("syscall", _Landlock.ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
            os.close(descriptor)
    _call("syscall", _Landlock.RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _has_seccomp() -> bool:
    """Returns whether the kernel has seccomp filters, and we know this processor.

    It tries to install a null pointer as the filter. Only a kernel that has filters gets as far as reporting EFAULT.
    """
    try:
        _call("prctl", _PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, 0, 0, 0)
    except OSError as error:
        return error.errno == errno.EFAULT and platform.machine() in _PROCESSORS
    return False


def _socket_filter(processor: _Processor) -> list[bytes]:
    """Returns a seccomp filter that allows no use of sockets but listening on a Unix socket. Connecting to one could
    reach systemd or a container engine.
    """

    def instruction(operation: _Bpf, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
        return struct.pack("HBBI", operation, skip_if_true, skip_if_false, value)

    def deny_if(comparison: _Bpf, value: int) -> list[bytes]:
        return [instruction(comparison, value, skip_if_false=1), instruction(_Bpf.RETURN, _DENY)]

    def return_unless(field: _Offset, value: int, verdict: int) -> list[bytes]:
        comparison = instruction(_Bpf.IF_EQUAL, value, skip_if_true=1)
        return [instruction(_Bpf.LOAD, field), comparison, instruction(_Bpf.RETURN, verdict)]

    return [
        *return_unless(_Offset.ARCHITECTURE, processor.architecture, _DENY),
        instruction(_Bpf.LOAD, _Offset.CALL),
        *deny_if(_Bpf.IF_AT_LEAST, _FIRST_X32_CALL),
        *deny_if(_Bpf.IF_EQUAL, processor.connect),
        *deny_if(_Bpf.IF_EQUAL, processor.socketpair),  # its datagrams can go to any address
        *deny_if(_Bpf.IF_EQUAL, processor.io_uring_setup),  # its operations pass no filter
        *return_unless(_Offset.CALL, processor.socket, _ALLOW),
        *return_unless(_Offset.FIRST_ARGUMENT, socket.AF_UNIX, _DENY),
        *return_unless(_Offset.SECOND_ARGUMENT, socket.SOCK_STREAM, _DENY),
        instruction(_Bpf.RETURN, _ALLOW),
    ]


def _call(function: str, *arguments: int | bytes) -> int:
    """Calls a function of the C library, and returns its result. Raises OSError if that is negative."""
    converted = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    result: int = getattr(_libc, function)(*converted)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
