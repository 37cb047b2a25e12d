"""Converts between a client's encoding, which the setting `client_encoding` chooses, and the store's Unicode texts.

*Left out*: encodings with several bytes for a character, except UTF-8.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from nodes.pgwire.errors import sql_error
from txstore.errors import NotSupported


class Encoding(NamedTuple):
    """A character encoding of clients, with its `name` in PostgreSQL and its `codec` in Python.

    `decode` and `encode` raise BadRequest with PostgreSQL's sqlstates.
    """

    name: str
    codec: str

    @property
    def is_unicode(self) -> bool:
        """Returns whether it has every character."""
        return self.codec == "utf-8"

    def decode(self, data: bytes) -> str:
        try:
            return data.decode(self.codec)
        except UnicodeDecodeError as error:
            message = f'invalid byte sequence for encoding "{self.name}": 0x{data[error.start]:02x}'
            raise sql_error("22021" if self.is_unicode else "22P05", message) from None

    def encode(self, text: str) -> bytes:
        try:
            return text.encode(self.codec)
        except UnicodeEncodeError as error:
            sequence = " ".join([f"0x{byte:02x}" for byte in text[error.start].encode(errors="replace")])
            message = f'character with byte sequence {sequence} in encoding "UTF8" has no equivalent in encoding'
            raise sql_error("22P05", f'{message} "{self.name}"', "SET client_encoding = 'UTF8'.") from None


_LATIN = (1, 2, 3, 4, 9, 10, 13, 14, 15, 16)  # the parts of ISO 8859 that are LATIN1 to LATIN10
_CODECS = {
    "UTF8": "utf-8",
    "SQL_ASCII": "utf-8",  # as in PostgreSQL, this means that nothing is converted
    "KOI8R": "koi8-r",
    "KOI8U": "koi8-u",
    **{f"LATIN{number}": f"iso8859-{part}" for number, part in enumerate(_LATIN, 1)},
    **{f"ISO_8859_{part}": f"iso8859-{part}" for part in range(5, 9)},
    **{f"WIN{page}": f"cp{page}" for page in (866, 874, *range(1250, 1259))},
}
ENCODINGS = {name: Encoding(name, codec) for name, codec in _CODECS.items()}
UTF8 = ENCODINGS["UTF8"]

# This maps each accepted spelling, in lower case and without punctuation, to PostgreSQL's name.
_SPELLINGS = {
    "unicode": "UTF8",
    **{name.replace("_", "").lower(): name for name in ENCODINGS},
    **{f"iso8859{part}": f"LATIN{number}" for number, part in enumerate(_LATIN, 1)},
    **{f"windows{name[3:]}": name for name in ENCODINGS if name.startswith("WIN")},
}


def canonical(text: str) -> str:
    """Returns the name that PostgreSQL shows for the encoding that a client calls `text`.

    Case and punctuation do not matter. Raises NotSupported for any other encoding than those in ENCODINGS.
    """
    if (name := _SPELLINGS.get(re.sub("[^a-z0-9]", "", text.lower()))) is None:
        raise NotSupported(f"the value {text!r:.80}: use UTF8, or an encoding with one byte for each character")
    return name
