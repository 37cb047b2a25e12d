"""Defines the journal's file format, and distinguishes a torn write from damage.

    segment = header, batches, zeros   header = magic 8 | format 4 | segment 8 | first sequence 8 | oldest 8 | crc32c 4
    batch   = mark 4 | crc32c 4 | length 4 | sequence 8 | segment 8 | payload    payload = MessagePack list of bins

The sizes are in bytes, and all numbers are big-endian. Each *bin* (byte string) is one record. A batch's CRC covers the
rest of its header and its payload. Sequence numbers count all batches of the journal from 1, so a lost segment or batch
leaves a gap. `oldest` is the first segment that was still needed when this one began, so the loss of the first segment
is detected too. Zeros follow the last batch, because a sync that does not extend the file takes half the time.

A write is *torn* if a crash has interrupted it. It was never reported as durable, so it may be discarded.

*Invariants*: a batch is written only when all earlier ones are synced, and a segment only when the previous one is
complete. So only the very last batch can be torn. Invalid bytes in the last segment with no valid batch after them are
that torn batch, and are truncated. Any other deviation raises `Corrupt`.
*Left out*: files, threads and syncs (journal.py). See docs/architecture/replication.md#journal.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

import google_crc32c
import msgspec

from txstore.errors import Corrupt

FORMAT = 2

_MAGIC = b"txstjrnl"  # begins a segment
_MARK = b"\xd7btc"  # begins a batch, so that a search can find the batches after damaged bytes
_HEADER = struct.Struct(">8sIQQQ")  # a segment's header without its CRC
_BATCH = struct.Struct(">IQQ")  # the part of a batch's header that the CRC covers
_CRC = struct.Struct(">I")
_HEADER_BYTES = _HEADER.size + _CRC.size
_PREFIX_BYTES = len(_MARK) + _CRC.size  # of a batch, before the part that its CRC covers
_OVERHEAD_BYTES = _PREFIX_BYTES + _BATCH.size  # of a batch, before its payload

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[bytes])


def encode_header(number: int, first_sequence: int, oldest: int = 1) -> bytes:
    """Returns the header of segment `number`. `oldest` is the first segment that is still needed."""
    header = _HEADER.pack(_MAGIC, FORMAT, number, first_sequence, oldest)
    return header + _CRC.pack(google_crc32c.value(header))


def oldest_needed(data: bytes) -> int:
    """Returns the `oldest` field of a segment's header, or 0 if the header is not intact."""
    header = data[: _HEADER.size]
    if len(data) < _HEADER_BYTES or _CRC.pack(google_crc32c.value(header)) != data[_HEADER.size : _HEADER_BYTES]:
        return 0
    _, _, _, _, oldest = _HEADER.unpack(header)
    return int(oldest)


def encode_batch(records: list[bytes], sequence: int, number: int) -> bytes:
    """Encodes one batch for segment `number`."""
    payload = _encoder.encode(records)
    head = _BATCH.pack(len(payload), sequence, number)
    crc = google_crc32c.extend(google_crc32c.value(head), payload)
    return b"".join((_MARK, _CRC.pack(crc), head, payload))


class Segment:
    """Reads one segment. `end`, `next_sequence` and `is_torn` are valid once `batches()` is exhausted.

    The header must match `number` and `first_sequence` (0 accepts any, because the oldest segment has no predecessor).
    A torn end is allowed only with `is_last`. Both the constructor and the iteration may raise Corrupt.
    """

    def __init__(self, data: bytes, number: int, first_sequence: int, is_last: bool) -> None:
        self.number = number
        self.next_sequence = first_sequence
        self.size = len(data)
        self.end = _HEADER_BYTES  # where the next batch goes
        self.last_start = 0  # the offset of the last batch, or of the header if there is none
        self.is_torn = False  # the bytes after `end` must be truncated
        self.is_blank = False  # not even the header was finished
        self._data = data
        self._is_last = is_last
        self._check_header()

    def batches(self) -> Iterator[list[bytes]]:
        """Yields the records of each batch, oldest first."""
        while not self.is_blank:
            length = self._valid_length(self.end, self.next_sequence)
            if length < 0:
                break
            body = memoryview(self._data)[self.end + _OVERHEAD_BYTES : self.end + length]
            self.last_start = self.end
            self.end += length
            self.next_sequence += 1
            yield self._decode(body)
        self._check_tail()

    def last_written(self) -> bytes:
        """Returns the last batch or the header. Only these bytes may be unsynced."""
        return self._data[self.last_start : self.end]

    def _decode(self, body: memoryview) -> list[bytes]:
        try:
            return _decoder.decode(body)
        except msgspec.DecodeError as error:
            raise self._corrupt(f"a batch with a valid checksum holds no records: {error}") from error

    def _check_header(self) -> None:
        """Accepts the expected header, marks the segment as blank for a torn one, and otherwise raises Corrupt."""
        header = self._data[: _HEADER.size]
        if self._has_header():
            return
        # A header is synced before any batch is written, so it can be torn only if nothing follows it.
        is_torn = self._is_last and not _has_nonzero(self._data, _HEADER_BYTES)
        if header.startswith(_MAGIC) and len(header) == _HEADER.size:
            self._check_fields(header, is_torn)
        if not is_torn:
            raise self._corrupt("it does not begin with the header of a journal segment")
        self.is_blank = True
        self.end = 0

    def _has_header(self) -> bool:
        """Returns whether the header is intact and as expected. Adopts its first sequence if that was unknown."""
        oldest = oldest_needed(self._data)
        if oldest and not self.next_sequence:
            _, _, _, first_sequence, _ = _HEADER.unpack_from(self._data)
            self.next_sequence = int(first_sequence)
        return self._data[:_HEADER_BYTES] == encode_header(self.number, self.next_sequence, oldest)

    def _check_fields(self, header: bytes, is_torn: bool) -> None:
        """Raises a specific error for a readable but wrong header. A torn header may contain anything."""
        _, format_number, number, first_sequence, _ = _HEADER.unpack(header)
        is_intact = _CRC.pack(google_crc32c.value(header)) == self._data[_HEADER.size : _HEADER_BYTES]
        # No version has the format 0, but a torn header may have zeros there.
        if format_number not in (0, FORMAT) and (is_intact or not is_torn):
            advice = "start the version of txstore that wrote it"
            raise self._corrupt(f"it has format number {format_number}, this program reads {FORMAT}: {advice}")
        if is_intact:
            raise self._corrupt(
                f"its header says segment {number} from batch {first_sequence}, "
                f"but it should say segment {self.number} from batch {self.next_sequence}"
            )

    def _valid_length(self, start: int, sequence: int) -> int:
        """Returns the full length of the batch at `start`, or -1 if no valid batch is there. Raises Corrupt if the
        batch has another sequence number.
        """
        stored_sequence = self._sequence_at(start)
        if stored_sequence < 0:
            return -1
        if stored_sequence != sequence:
            raise self._corrupt(f"batch {stored_sequence} is at byte {start}, where batch {sequence} belongs")
        return self._length_at(start)

    def _length_at(self, start: int) -> int:
        """Returns the full length of the valid batch at `start`."""
        # The length field has the same format as a CRC.
        return _OVERHEAD_BYTES + int(_CRC.unpack_from(self._data, start + _PREFIX_BYTES)[0])

    def _sequence_at(self, start: int) -> int:
        """Returns the sequence number of the valid batch at `start`, or -1."""
        data = self._data
        head_start = start + _PREFIX_BYTES
        if not data.startswith(_MARK, start) or len(data) < start + _OVERHEAD_BYTES:
            return -1
        length, sequence, number = _BATCH.unpack_from(data, head_start)
        stop = start + _OVERHEAD_BYTES + length
        if number != self.number or stop > len(data):
            return -1
        (crc,) = _CRC.unpack_from(data, start + len(_MARK))
        return int(sequence) if google_crc32c.value(data[head_start:stop]) == crc else -1

    def _check_tail(self) -> None:
        """Classifies the bytes after the last batch as zeros, a torn batch, or damage."""
        if not _has_nonzero(self._data, self.end):
            return
        if not self._is_last:
            raise self._corrupt(f"batch {self.next_sequence} at byte {self.end} is bad, and a later segment follows")
        # A later batch would prove that the bad one had been synced, and so is damaged and not torn.
        start = self._data.find(_MARK, self.end + 1)
        while start >= 0:
            if self._sequence_at(start) > self.next_sequence:
                raise self._corrupt(
                    f"batch {self.next_sequence} at byte {self.end} is bad, and a valid one follows at byte {start}"
                )
            start = self._data.find(_MARK, start + 1)
        self.is_torn = True

    def _corrupt(self, what: str) -> Corrupt:
        return Corrupt(f"journal segment {self.number}: {what}")


def _has_nonzero(data: bytes, start: int) -> bool:
    """Returns whether any byte from `start` on is nonzero."""
    return data.count(0, start) != max(0, len(data) - start)
