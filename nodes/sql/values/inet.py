"""Converts an INET to the text that PostgreSQL prints for it, which is the form that the engine stores.

*Left out*: networks, and addresses that are not written as Python prints them.
"""

from __future__ import annotations

from ipaddress import IPv4Address, ip_address

_MAX_CHARACTERS = 50


def normalized(text: str) -> str | None:
    """Returns PostgreSQL's text for the address, or None if only PostgreSQL can read it. An invalid text gives None
    too.
    """
    if len(text) > _MAX_CHARACTERS or "%" in text:
        return None
    try:
        address = ip_address(text.partition("/")[0])
    except ValueError:
        return None
    high, low = divmod(int(address), 1 << 32)
    is_mapped = address.version == 6 and high == 0xFFFF  # it is an IPv4 address, which Python prints with dots
    spellings = [str(address), f"::ffff:{low >> 16:x}:{low & 0xFFFF:x}" if is_mapped else str(address)]
    if text.removesuffix(f"/{address.max_prefixlen}") not in spellings:
        return None
    if is_mapped:
        return f"::ffff:{IPv4Address(low)}"
    if address.version == 6 and high == 0 and low > 1:  # PostgreSQL prints some of these with dots too
        return None
    return str(address)
