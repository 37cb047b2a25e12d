"""The rows of COPY do not depend on where the client cuts its data into messages."""

import pytest

from nodes.pgwire.copy_formats import CopyOptions, CsvFormat, TextFormat
from nodes.pgwire.encodings import UTF8

ROWS = [["1", "\nb"], ["\r\n", 'a"\n"'], ["2", None], ["\\", "\t,\n"]]


@pytest.mark.parametrize(("kind", "name"), [(CsvFormat, "csv"), (TextFormat, "text")])
def test_data_may_be_cut_anywhere(kind: type[CsvFormat | TextFormat], name: str) -> None:
    whole = b"".join(map(kind(CopyOptions(UTF8, name)).write, ROWS))
    for cut in range(len(whole)):
        reader = kind(CopyOptions(UTF8, name))
        data = bytearray(whole[:cut])
        rows = reader.read(data, is_last=False)
        data += whole[cut:]
        assert rows + reader.read(data, is_last=True) == ROWS, whole[:cut]
