"""The rows of COPY do not depend on where the client cuts its data into messages."""

from functools import partial

import pytest

from nodes.pgwire.binary import BinaryCodecs
from nodes.pgwire.copy_formats import BinaryFormat, CopyOptions, CsvFormat, TextFormat
from nodes.pgwire.encodings import UTF8
from nodes.pgwire.types import TEXT
from txstore.errors import BadRequest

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


def test_binary_data_may_be_cut_anywhere_after_its_header() -> None:
    new_format = partial(BinaryFormat, [TEXT, TEXT], BinaryCodecs(UTF8, {}))
    whole = BinaryFormat.start + b"".join(map(new_format().write, ROWS)) + BinaryFormat.finish
    for cut in range(len(BinaryFormat.start), len(whole)):
        reader = new_format()
        data = bytearray(whole[:cut])
        rows = reader.read(data, is_last=False)
        data += whole[cut:]
        assert rows + reader.read(data, is_last=True) == ROWS, whole[:cut]
    with pytest.raises(BadRequest):
        new_format().read(bytearray(whole[:-3]), is_last=True)


def test_only_the_text_format_has_an_end_marker() -> None:
    data = b"a\n\\.\n"
    assert TextFormat(CopyOptions(UTF8)).read(bytearray(data), is_last=True) == [["a"]]
    assert CsvFormat(CopyOptions(UTF8, "csv")).read(bytearray(data + b"b\n"), is_last=True) == [["a"], ["\\."], ["b"]]
